"""What a validator is, and the validators of scalars, times and containers."""

__all__: list[str] = []
