"""The parts that both kinds of cluster share: their interface, faults, plans of faults, and load."""

__all__: list[str] = []
