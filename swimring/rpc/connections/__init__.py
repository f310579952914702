"""One `Connection` of a node, from its hello to its `OrderlyEnd`: to a peer, or to the node itself."""

__all__: list[str] = []
