"""The end of a stream of items whose view an error has left: see `as_trio`.

An end tells the other side that it has all items. After an error that is true only if the program handles the error and
goes on, which is not known yet when the error leaves the view:

    the error ends the call         the stream is reset, or ends behind the handler's failure: `drop`
    the program goes on             the other side may be waiting for the end, so it has to follow: `send`

Invariant: the end is not sent while the error is on its way to the end of the call, for up to `_LONGEST_CLEAN_UP`.
"""

import logging
from collections.abc import Callable
from typing import Final

from swimring.calls.tasks.event_loop import EventLoop

_log = logging.getLogger("swimring.calls")

_CHECK_INTERVAL: Final = 1.0
"""Seconds between two questions whether the program has gone on. No event reports that an error was handled."""
_LONGEST_CLEAN_UP: Final = 30
"""Seconds after which the end is sent all the same: a program may wait for the other side in an ``except`` clause."""


class HeldEnd:
    """An end that is sent once its program has gone on."""

    __slots__ = ("_event_loop", "_has_gone_on", "_scope", "send", "since")

    def __init__(self, send: Callable[[], None], has_gone_on: Callable[[], bool], event_loop: EventLoop) -> None:
        """`run` has to follow."""
        self.send: Final = send
        """Close the stream in good order."""
        self.since: Final = event_loop.now()
        self._has_gone_on = has_gone_on
        self._event_loop = event_loop
        self._scope = event_loop.scope()

    async def run(self) -> None:
        """Send the end when the program has gone on. Return early after `drop`."""
        event_loop = self._event_loop
        with self._scope:
            while True:
                await event_loop.sleep_until(event_loop.now() + _CHECK_INTERVAL)
                if self._has_gone_on():
                    break
                if event_loop.now() >= self.since + _LONGEST_CLEAN_UP:
                    text = "an error that left a view of as_trio is still being handled after %d s, so its items end"
                    _log.warning(text, _LONGEST_CLEAN_UP, extra={"event": "items.ended"})
                    break
            self.send()

    def handed_on(self) -> HeldEnd:
        """Drop this end, and return the same for the next attempt of the call, which has another connection."""
        self.drop()
        return HeldEnd(self.send, self._has_gone_on, self._event_loop)

    def drop(self) -> None:
        """Send nothing, because the stream is closed."""
        self._scope.cancel()
