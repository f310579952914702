"""A call over all its attempts, which run its handler at most once. Begin with `routed_call`."""

__all__: list[str] = []
