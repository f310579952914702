"""The connections of a node, one for each peer. `Pool` chooses among them, `Dialler` opens them."""

__all__: list[str] = []
