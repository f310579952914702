"""``pytest --swimring-explore``: run a plain test again with a fault at each of its points. Begin with `search`."""

__all__: list[str] = []
