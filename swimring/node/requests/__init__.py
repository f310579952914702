"""The checks that an incoming call passes on its way to a handler, and the node's built-in handlers.

A call that a check refuses has not reached its handler. `request_handler.py` has the order of the checks.
"""

__all__: list[str] = []
