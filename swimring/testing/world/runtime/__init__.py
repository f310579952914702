"""One simulated run: virtual time, seeds, the order of tasks, and the guard against what does not repeat."""

__all__: list[str] = []
