"""Duties that notice trouble: a lost neighbour, a blocked event loop, an expiring certificate, a wrong database.

The node's life cycle starts and ends each watch. No watch depends on another.
"""

__all__: list[str] = []
