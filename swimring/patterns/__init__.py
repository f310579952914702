"""Patterns that select messages, and a router that finds the most specific one.

Where a change goes:

A message finds its handler
    Decided in: `./router.py`, `swimring/service/dispatcher.py`.
    Carried out by: `swimring/node/requests/request_handler.py`.
"""

from .pattern import MAX_FIELDS, Pattern
from .router import Match, Order, Router

__all__ = ["MAX_FIELDS", "Match", "Order", "Pattern", "Router"]
