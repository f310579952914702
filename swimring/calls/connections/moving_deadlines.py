"""Sends the deadline of a call again when the program has put it off, as an idle time-out does at each item.

A handler ends at its deadline by its own clock, so that it ends in a partition too. But Trio reports no change of a
scope's ``deadline`` or ``shield``. So one task for each connection reads the scopes of the open calls whenever half of
the remaining time of a call is over, or an eighth if it has streams:

    0 s      REQUEST, 4 s remain   ------>   the handler's scope ends at 4 s
    2 s      nothing has moved
    2.5 s    scope.deadline += 4
    3 s      DEADLINE, 5 s remain  ------>   the handler's scope ends at 8 s

Invariant: the deadline of a handler only grows. An earlier one needs no frame: it cancels the caller, which sends
CANCEL. A call that is answered in the first half of its time costs one comparison.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, Final

from swimring._internal.commands import is_own_call
from swimring.calls.one_call.outgoing_call import OutgoingCall
from swimring.calls.tasks.call_scopes import deadline_of, scopes_around
from swimring.calls.tasks.event_loop import EventLoop
from swimring.mux import Session
from swimring.mux.events import DeadlinesAsked

_LEAST_PAUSE: Final = 0.005
"""Seconds between two checks. A deadline that moves later than this before its end may not reach the handler."""
_PAUSE_PER_CALL: Final = 0.000_05
"""The least seconds between two checks for each open call, so that checks stay cheap on a busy connection."""


class MovingDeadlines:
    """The deadlines of the calls that one side of a connection has made."""

    __slots__ = ("_calls", "_changed", "_event_loop", "_flush", "_session", "next_check")

    def __init__(
        self, calls: Mapping[int, OutgoingCall], session: Session, flush: Callable[..., Any], event_loop: EventLoop
    ) -> None:
        """Follow ``calls``, the table of those without an answer. `run` has to run."""
        self._calls = calls
        self._session = session
        self._flush = flush
        self._event_loop = event_loop
        self._changed = event_loop.wakeup()
        self.next_check = math.inf
        """When `run` reads the scopes next. Minus infinity if the event loop hides them, so that no call is earlier."""
        if event_loop.keep_scopes is None:
            self.next_check = -math.inf

    def add(self, call: OutgoingCall) -> None:
        """Check the deadline of a request that was just sent, at the latest when half of its time is over."""
        if not _may_move(call):
            return
        sent_at = call.deadline - call.remaining
        due = sent_at + call.remaining * _lag(call)
        if due < self.next_check:
            self.next_check = due
            self._changed.wake()

    async def run(self) -> None:
        """Send the deadlines that have moved, until cancelled. Return at once if the event loop hides its scopes."""
        if self.next_check == -math.inf:
            return
        while True:
            with self._event_loop.scope(deadline=self.next_check) as pause:
                await self._changed.wait()
            if pause.cancelled_caught:
                self._check(self._event_loop.now())

    def send_all(self, _asked: DeadlinesAsked) -> None:
        """Send the deadline of each open call again, because the peer has asked for that.

        The peer's process did not run for a while. It cannot tell for how long the requests have waited in its socket,
        so it has deducted that whole time from their deadlines.
        """
        now = self._event_loop.now()
        sees_scopes = self.next_check != -math.inf
        for call in self._calls.values():
            if call.deadline == math.inf:
                continue
            if sees_scopes and _may_move(call):
                call.deadline = max(call.deadline, min(_current_deadline(call), call.own_deadline))
            if call.deadline > now:
                self._session.move_deadline(call.call_id, call.deadline - now, is_answer=True)

    def _check(self, now: float) -> None:
        pause = math.inf
        for call in self._calls.values():
            if not _may_move(call):
                continue
            deadline = min(_current_deadline(call), call.own_deadline)
            if deadline > call.deadline:
                call.deadline = deadline
                self._session.move_deadline(call.call_id, deadline - now)
            if call.deadline > now:
                pause = min(pause, (call.deadline - now) * _lag(call))
        self.next_check = now + max(pause, _LEAST_PAUSE, _PAUSE_PER_CALL * len(self._calls))
        if self._session.has_bytes_to_send:
            self._flush(alone=False)


def _lag(call: OutgoingCall) -> float:
    """Return the share of its remaining time after which the deadline of ``call`` is checked again.

    Calls with streams are checked more often. They may have an idle time-out that moves at each item, and the handler's
    copy of it is too short by whatever has not been sent yet.
    """
    return 1 / 8 if call.streams else 1 / 2


def _may_move(call: OutgoingCall) -> bool:
    """Return whether the deadline of ``call`` comes from a cancel scope of the program, which may put it off.

    The call's own time limit, ``own_deadline``, is fixed, and swimring's own commands are not checked.
    """
    is_from_a_scope = -math.inf < call.deadline < call.own_deadline
    return is_from_a_scope and not is_own_call(call.ns, call.cmd)


def _current_deadline(call: OutgoingCall) -> float:
    if call.options.scopes is not None:
        return call.options.scopes.deadline()
    if call.batch is not None:
        return call.batch.scopes.deadline()
    if call.waiter is None:  # it was woken or cancelled
        return call.deadline
    return deadline_of(scopes_around(call.waiter))  # the task of a plain call waits inside the scopes of that call
