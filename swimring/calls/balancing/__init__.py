"""Which node gets an attempt, and what holds attempts back from one that is overloaded or silent."""

__all__: list[str] = []
