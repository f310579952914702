"""The simulated world, which knows nothing of clusters: one run, its network, and its disks and database."""

__all__: list[str] = []
