"""The warning of a common deadlock: a caller waits for the result of a handler, but does not read what it yields.

The unread items fill the window of their stream. The handler then waits to send the next one, and never returns.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from swimring.mux import ITEMS

if TYPE_CHECKING:
    from .call_connection import OpenCallHandle

_log = logging.getLogger("swimring.calls")

_PAUSES: Final = tuple(10.0 * 2**step for step in range(10))
"""Seconds between the checks. They double, so that a simulation can skip long idle times."""


class UnreadItemsCheck:
    """Warns at most once for one call."""

    __slots__ = ("_has_warned",)

    def __init__(self) -> None:
        self._has_warned = False

    async def watch_until_answered(self, attempt: OpenCallHandle) -> None:
        """Check for the deadlock while the answer is missing. Return early after a warning, or after the last check."""
        event_loop = attempt.event_loop
        items = attempt.streams[ITEMS]
        for pause in _PAUSES:
            with event_loop.scope(deadline=event_loop.now() + pause):
                await attempt.wait_answered()
            if attempt.is_answered or self._has_warned:
                return
            if items._is_clogged(since=event_loop.now() - _PAUSES[0]):  # noqa: SLF001 - programs hold the streams
                self._has_warned = True
                text = "result() of %s waits, and no task reads its items: they fill the window, so read them first"
                _log.warning(text, attempt.handler_name, extra={"event": "items.unread"})
                return
