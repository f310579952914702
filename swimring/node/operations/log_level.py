"""The level of the root logger, which all nodes of a process share: a setting for all wins over that of the program."""

from typing import Final

from swimring._internal.root_level import get_root_level, set_root_level

_levels: Final[dict[object, int | str]] = {}
"""While a node has a level from its cluster: that of the program under None, then that of each such node."""


def set_log_level(level: str) -> None:
    """Set the level of the program. It takes effect when no level is set for all nodes."""
    if _levels:
        _levels[None] = level.upper()
    else:
        set_root_level(level.upper())


def override_log_level(node: object, level: str | None) -> None:
    """Use the ``level`` that the cluster of ``node`` has set; with None, return to the level from before."""
    if level is None and node not in _levels:
        return
    _levels.setdefault(None, get_root_level())
    _levels.pop(node, None)
    if level is not None:
        _levels[node] = level.upper()
    set_root_level(next(reversed(_levels.values())))
    if len(_levels) == 1:
        _levels.clear()
