"""The services of this node: which of them run and are offered, with their resources, health and rights.

A service is offered to the cluster only while it runs, and it runs only while its resources are open.
"""

__all__: list[str] = []
