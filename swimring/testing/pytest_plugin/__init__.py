"""All that depends on pytest: fixtures, run modes, worker processes and the summary."""

__all__: list[str] = []
