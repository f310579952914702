"""What operators see and change on a running node: reports, drains, cordons, settings and secrets.

These are parts of a node. Each gets the other parts that it needs, and none imports `Node`.
"""

__all__: list[str] = []
