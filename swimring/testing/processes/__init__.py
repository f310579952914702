"""The cluster of real processes, and the relay that puts faults between them."""

__all__: list[str] = []
