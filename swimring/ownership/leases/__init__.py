"""Which keys this node may serve: their leases, and the states and events of a lease.

A node has at most one lease for a key. A lease changes its state only by an event that its table lists.
"""

__all__: list[str] = []
