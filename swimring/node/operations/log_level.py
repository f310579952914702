"""The level of the root logger, which all nodes of a process share: a setting for all wins over that of the program."""

from __future__ import annotations

import logging
from typing import Final

_levels: Final[dict[object, int | str]] = {}
"""While a node has a level from its cluster: that of the program under None, then that of each such node."""


def set_log_level(level: str) -> None:
    """Set the level of the program. It takes effect when no level is set for all nodes."""
    if _levels:
        _levels[None] = level.upper()
    else:
        logging.getLogger().setLevel(level.upper())


def override_log_level(node: object, level: str | None) -> None:
    """Use the ``level`` that the cluster of ``node`` has set; with None, return to the level from before."""
    if level is None and node not in _levels:
        return
    root = logging.getLogger()
    _levels.setdefault(None, root.level)
    _levels.pop(node, None)
    if level is not None:
        _levels[node] = level.upper()
    root.setLevel(next(reversed(_levels.values())))
    if len(_levels) == 1:
        _levels.clear()
