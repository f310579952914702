"""Outcomes of calls that all observers treat alike."""

from typing import Final

from swimring.errors import NoSuchHandler, ServiceDown

_WITHOUT_HANDLER: Final = frozenset({NoSuchHandler.__name__, ServiceDown.__name__})


def is_without_handler(ns: str, outcome: str) -> bool:
    """Return whether no handler has confirmed the names of a call. They may be misspelt, and so get no label."""
    return not ns or outcome in _WITHOUT_HANDLER
