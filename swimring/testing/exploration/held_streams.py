"""Find out whether a test fails only because a fault has ended a stream that it holds open.

    test      join ... "welcome" ............ count the guests: 0, and so the assertion fails
    room                           crash

The 0 is right, but the test would learn of its lost stream only by reading it. So a trial records which streams were
lost when the test got an answer. A control run has no fault, and cuts just those. If the test fails there in the
same way, the trial shows no bug.

The control run cuts a stream as late as it can, before the test's next request. An earlier cut could cancel a save, and
so excuse a handler that confirms a change before it has saved it.
"""

from typing import Final, Protocol

import trio

lazy from .search.runs import CopiedWaits

_HANDLERS_END_WITHIN: Final = 0.1
"""Seconds in which a cancellation reaches the handler of a stream."""


class HeldStream(Protocol):
    """A call, a WebSocket or an event stream that the test has opened."""

    @property
    def is_lost(self) -> bool:
        """Whether its server has stopped serving it, although the test may count on it."""

    def cut(self) -> None:
        """Cancel the code that serves it."""


class HeldStreams:
    """The streams of one run. Their numbers follow the order of their opening, and so are the same in two runs.

    Attributes:
        lost: the numbers of those that were lost at some `note_lost`.
    """

    def __init__(self, copied: CopiedWaits) -> None:
        """Prepare to cut the streams that ``copied`` names."""
        self.lost: frozenset[int] = frozenset()
        self._streams: list[HeldStream] = []
        self._to_cut = set(copied.cut_streams)
        self._cuts_from = copied.cuts_from
        self._spared_requests = copied.spared_requests

    def add(self, stream: HeldStream) -> None:
        """Give ``stream`` the next number."""
        self._streams.append(stream)

    def note_lost(self) -> None:
        """Update `lost`, because the test gets an answer."""
        self.lost |= {number for number, stream in enumerate(self._streams) if stream.is_lost}

    async def cut_due(self) -> None:
        """Cut the streams that are due before a request of the test. If none is, this is no checkpoint."""
        due = sorted(number for number in self._to_cut if number < len(self._streams))
        if not due or trio.current_time() < self._cuts_from:
            return
        if self._spared_requests:
            self._spared_requests -= 1
            return
        self._to_cut.difference_update(due)
        for number in due:
            self._streams[number].cut()
        await trio.sleep(_HANDLERS_END_WITHIN)
