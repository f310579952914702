"""The Trio tasks that run handlers, and what they share over all connections. Begin with `worker_pool`."""

__all__: list[str] = []
