"""Time limits that belong to a call, not to a scope: ``await node.request(message, within=5)``.

A cancel scope costs more than the call inside it. Calls with equal limits end in the order in which they began, so one
queue for each length of a limit holds them in order, and one task waits for the first of all queues.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Final

from swimring.calls.tasks.event_loop import EventLoop
from swimring.errors import DeadlineExceeded

from .outgoing_call import OutgoingCall

_CLOCK_ERROR: Final = 0.001
"""How much the clocks of two machines differ at most, as a part of the time that they measure."""


class CallDeadlines:
    """The calls that wait for an answer and have a time limit of their own."""

    __slots__ = ("_changed", "_event_loop", "_next", "_queues")

    def __init__(self, event_loop: EventLoop) -> None:
        """Start empty. `run` has to run."""
        self._event_loop = event_loop
        # Dictionaries, because they keep their order and a call that is answered leaves from the middle.
        self._queues: dict[float, dict[OutgoingCall, None]] = {}
        self._next = math.inf
        self._changed = event_loop.wakeup()

    def add(self, call: OutgoingCall) -> None:
        """Begin the time limit of ``call``, and wake its task at the end."""
        call.own_deadline = self._event_loop.now() + call.within
        queue = self._queues.get(call.within)
        if queue is None:
            queue = self._queues[call.within] = {}
        queue[call] = None
        if call.own_deadline < self._next:
            self._next = call.own_deadline
            self._changed.wake()

    def remove(self, call: OutgoingCall) -> None:
        """Forget a call that is over."""
        queue = self._queues[call.within]
        del queue[call]
        if not queue:
            del self._queues[call.within]

    async def run(self) -> None:
        """Wake each task whose time is over; runs until cancelled."""
        while True:
            with self._event_loop.scope(deadline=self._next):
                await self._changed.wait()
            self._next = self._expire(self._event_loop.now())

    def _expire(self, now: float) -> float:
        """Wake the tasks whose time is over, and return when that of the next one is."""
        soonest = math.inf
        for queue in self._queues.values():
            for call in queue:
                if call.own_deadline > now:
                    soonest = min(soonest, call.own_deadline)
                    break
                if call.waiter is not None:
                    self._event_loop.wake(call)
        return soonest


def no_explanation(_call: OutgoingCall) -> str:
    """Return no note for a time-out."""
    return ""


def with_note(error: Exception, note: str) -> Exception:
    """Add ``note`` to a time-out. As its cause, the error of one attempt would mislead with ``maybe_executed``."""
    if note:
        error.add_note(note)
    return error


def time_limit(
    call: OutgoingCall, event_loop: EventLoop, explain: Callable[[OutgoingCall], str] = no_explanation
) -> AbstractContextManager[None]:
    """Cancel the block at the end of the time limit of ``call``, if it has one, and raise `EventLoop.too_slow`.

    The limit begins here, unless `CallDeadlines.add` has begun it. ``explain`` returns a note for the error.
    """
    return _NO_LIMIT if call.within == math.inf else _time_limit(call, event_loop, explain)


_NO_LIMIT: Final = nullcontext()


@contextmanager
def _time_limit(call: OutgoingCall, event_loop: EventLoop, explain: Callable[[OutgoingCall], str]) -> Iterator[None]:
    if call.own_deadline == math.inf:
        call.own_deadline = event_loop.now() + call.within
    with event_loop.scope(deadline=call.own_deadline) as scope:
        try:
            yield
        except DeadlineExceeded as error:
            # The other side may be the first to notice, by a clock that differs a little.
            if call.own_deadline - event_loop.now() <= _CLOCK_ERROR * max(1.0, call.within):
                raise event_loop.too_slow from error
            raise
        finally:
            # On asyncio, another task than the one that has entered the block may be leaving it.
            event_loop.take_over(scope)
    if scope.cancelled_caught:
        raise with_note(event_loop.too_slow(), explain(call))
