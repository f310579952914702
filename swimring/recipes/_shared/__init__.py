"""Parts that several recipes use. Each is imported from its own module."""

__all__: list[str] = []
