"""Where the calls of a node go: its own, and those that it hands on to the owner of their key."""

__all__: list[str] = []
