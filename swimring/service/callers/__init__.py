"""The caller's side of a service: typed calls, many calls at once, listings and searches."""

__all__: list[str] = []
