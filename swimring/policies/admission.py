"""Which waiting call begins next, and which one is refused.

A *line* is a queue of calls. If calls arrive faster than it is served, each reaches the front just as its caller gives
up: the node is busy, and answers nothing in time. Refusing the calls that have waited long lets the others succeed.

The *time* of a call is the number of seconds that it had left when it arrived. No rule here has a target for latency,
because such a target refuses calls that are slow and healthy. A line refuses only with a *proof* of overload, which is
a call that was late in it. Four calls with a time of 1 s reach the front in this order:

    a call has waited 0.7 s    it begins: there is no proof
    a call has waited 0.9 s    it is refused, and proves overload for 10 s
    a call has waited 0.7 s    it is refused: under a proof, a call may wait for half of its time
    a call has waited 0.4 s    it begins

`OverloadProof` has that rule. `CallerPatience` extends it to callers that cancel their calls long before the deadline.
`AdmissionQueue` chooses the line that is served next. docs/spec/load.md has the reasons for the numbers.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from typing import Final, Generic, TypeVar

LATE: Final = 0.9
"""The part of its time after which a waiting call proves overload. A batch may use most of its time and be in time."""
PATIENCE: Final = 0.5
"""The part of its time that a call may wait while overload is proven."""
PROOF_LASTS: Final = 10.0
"""Seconds. The refusals of a line do not prolong its proof, so a line that can recover does."""
SIMILAR: Final = 2.0
"""A proof holds for calls with at most this multiple of the time of the late call."""
HOT: Final = 8
"""A refusal blames the call's key, and not the node's load, if at least this many more calls of that key wait."""

_SHORTEST_DEPARTURE: Final = 0.1
"""Seconds. A call that is cancelled sooner was not given up for its wait."""
_MANY: Final = 3
"""So many of the last 32 calls count as evidence."""
_OUTLASTS: Final = 1.25
"""A call outlasts the departures if it waits this multiple of their longest wait. A cancellation takes time to come."""
_LAST_CALLS: Final = (1 << 32) - 1
"""The mask of a history that has one bit for each of the last 32 calls. The lowest bit is the newest."""

_QUANTUM: Final = 0.001
"""Seconds of the event loop that a line gets in each round."""
_LEAST_CHARGE: Final = 0.00005
"""Seconds that each call costs its line at least, so that no line stays in front for ever."""
_MOST_DEBT: Final = 0.1
"""Seconds that a line can owe, so that one slow handler does not shut it out for long."""
_MOST_IDLE_LINES: Final = 1024

_T = TypeVar("_T")


class CallerPatience:
    """Learns how long callers really wait. Some cancel a call long before its deadline, as browsers and asyncio do.

    A *departure* is a call that was cancelled after at least 0.1 s. Departures that are at most 10 s apart form a
    *series*. The wait of a departure counts as the *patience* of all similar callers, for 10 s, if both of these hold:

    1. Three of 32 calls have departed lately. That suffices, because a line that is offered 1.1 times its capacity
       loses only a tenth of its calls this way, and answers the others too late.
    2. The series has lasted for half of that wait. A few hasty callers among patient ones look like overload at first,
       and this gives the patient ones time to show: three calls that outlast all departures erase what was learnt.
    """

    __slots__ = (
        "_departed", "_last_departure", "_longest_wait", "_many_departed_at", "_outlasted", "_patience",
        "_series_began", "_time", "_until",
    )  # fmt: skip

    def __init__(self) -> None:
        """Start without calls."""
        self._departed = 0
        """A bit for each of the last calls, set if it was a departure."""
        self._outlasted = 0
        """A bit for each of the last calls that stayed, set if it has outlasted the departures."""
        self._many_departed_at = -math.inf
        """The time of the latest departure at which condition 1 held."""
        self._series_began = -math.inf
        self._last_departure = -math.inf
        self._longest_wait = math.inf
        """The longest wait of a departure in the series. Without a series it is infinite, so no call outlasts it."""
        self._patience = 0.0
        """What was learnt. It holds for calls with about the time `_time`, until the moment `_until`."""
        self._time = 0.0
        self._until = -math.inf

    def stayed(self, waited: float) -> bool:
        """Count a call that was not cancelled; return whether it has outlasted the departures."""
        outlasts = waited > _OUTLASTS * self._longest_wait
        self._departed = (self._departed << 1) & _LAST_CALLS
        if outlasts or self._outlasted:  # else that history is empty, and stays so
            self._outlasted = (self._outlasted << 1 | outlasts) & _LAST_CALLS
            if self._outlasted.bit_count() >= _MANY:
                self._forget()
        return outlasts

    def _forget(self) -> None:
        """End the series and the patience, because the callers that left were only a hasty few."""
        self._departed = 0
        self._outlasted = 0
        self._many_departed_at = -math.inf
        self._last_departure = -math.inf
        self._longest_wait = math.inf
        self._until = -math.inf

    def gave_up(self, *, waited: float, time: float, now: float) -> bool:
        """Count a call that was cancelled; return whether both conditions for a patience hold."""
        if waited < _SHORTEST_DEPARTURE:
            return False
        self._add_departure(waited, now)
        # The three need not be among the last calls any more. Once a line is full, most callers leave during their
        # handler, which is not seen here.
        evidence_is_stale = now > self._many_departed_at + SIMILAR * waited
        series_is_too_short = now < self._series_began + PATIENCE * waited
        if evidence_is_stale or series_is_too_short:
            return False
        # A patience that holds is not learnt again: refusals at half of it would leave only shorter waits to learn.
        if self.patience(time, now=now) == math.inf:
            self._patience = waited
            self._time = time
            self._until = now + PROOF_LASTS
        return True

    def _add_departure(self, waited: float, now: float) -> None:
        # While a patience holds, calls are refused before their callers leave. That time is no gap in the series.
        series_has_ended = now > max(self._last_departure, self._until) + PROOF_LASTS
        if series_has_ended:
            self._series_began = now
            self._longest_wait = 0.0
        self._last_departure = now
        self._longest_wait = max(self._longest_wait, waited)
        self._departed = (self._departed << 1 | 1) & _LAST_CALLS
        if self._departed.bit_count() >= _MANY:
            self._many_departed_at = now

    def prolong(self, *, now: float) -> None:
        """Keep a patience that still holds for as long as a new proof lasts."""
        if now < self._until:
            self._until = now + PROOF_LASTS

    def patience(self, time: float, *, now: float) -> float:
        """Return how long the caller of a call with that ``time`` is known to wait; `math.inf` if that is not known."""
        is_alike = self._time / SIMILAR <= time <= self._time * SIMILAR
        if is_alike and now < self._until:
            return self._patience
        return math.inf


class OverloadProof:
    """The evidence that the calls of one line are late, and the refusals that follow from it."""

    __slots__ = ("_callers", "_time", "_until")

    def __init__(self) -> None:
        """Start without a proof."""
        self._callers = CallerPatience()
        self._time = 0.0
        """The greatest time of a call that was late under the current proof."""
        self._until = -math.inf
        """When the proof ends."""

    def refuses(self, *, waited: float, time: float, now: float) -> bool:
        """Record the wait of the call that has reached the front, and return whether that call is refused."""
        outlasts_departures = self._callers.stayed(waited)
        if waited >= LATE * time:
            if now >= self._until:  # a new proof begins
                self._time = time
                self._until = now + PROOF_LASTS
            elif time > self._time:  # the proof covers longer calls too, but ends no later
                self._time = time
        proof_applies = now < self._until and time <= SIMILAR * self._time
        if proof_applies and waited > PATIENCE * time:
            return True
        if outlasts_departures:  # its caller is not one of those that leave
            return False
        return waited > PATIENCE * self._callers.patience(time, now=now)

    def retry_after(self, *, time: float, spread: float, now: float) -> float:
        """Return the pause of a refused call. ``spread``, from 0 to 1, keeps the calls from coming back in waves."""
        patience = self._callers.patience(time, now=now)
        if patience >= time:  # the caller waits until its deadline
            return spread * min(1.0, time)
        # The pause uses up the rest of the caller's patience. A call that came back sooner would look new to the line,
        # although its caller is about to leave.
        return patience * (1 - PATIENCE + spread * PATIENCE)

    def cancelled(self, *, waited: float, time: float, now: float) -> None:
        """Record a call that was cancelled while it waited, at its deadline or before."""
        if waited >= LATE * time:
            self.refuses(waited=waited, time=time, now=now)  # it proves overload, as a late call at the front does
        else:
            self._callers.gave_up(waited=waited, time=time, now=now)


class Line(Generic[_T]):
    """The waiting calls of one caller for one service."""

    __slots__ = ("credit", "keys", "proof")

    def __init__(self) -> None:
        """Made by `AdmissionQueue`."""
        self.keys: OrderedDict[object, deque[_T]] = OrderedDict()
        """The calls by their key. The first key is served next."""
        self.credit = 0.0
        """Seconds of the event loop that the line may still use in this round; negative after it has used more."""
        self.proof = OverloadProof()

    def charge(self, seconds: float) -> None:
        """Count time that one of its calls has taken from the event loop."""
        self.credit = max(self.credit - max(seconds, _LEAST_CHARGE), -_MOST_DEBT)


class AdmissionQueue(Generic[_T]):
    """Lines that share the time of the event loop, by deficit round robin (Shreedhar and Varghese, 1995).

    Within a line the keys are served in round robin, and the calls of one key keep their order. It holds as many calls
    as peers may have open. Up to 1,024 lines without calls are kept for their proofs.
    """

    def __init__(self) -> None:
        """Start empty."""
        self.size = 0
        self._lines: dict[tuple[str, str], Line[_T]] = {}
        self._active: deque[Line[_T]] = deque()
        """The lines that have calls. The first is served while it has credit."""

    def put(self, call: _T, *, service: str, caller: str, key: object) -> None:
        """Add a call to its line. A call without a key counts as a key of its own."""
        line = self._lines.get((service, caller))
        if line is None:
            if len(self._lines) > len(self._active) + _MOST_IDLE_LINES:
                self._lines = {name: kept for name, kept in self._lines.items() if kept.keys}
            line = self._lines[service, caller] = Line()
        if not line.keys:
            self._active.append(line)
        if key is None:
            key = call
        line.keys.setdefault(key, deque()).append(call)
        self.size += 1

    def pop(self) -> tuple[_T, Line[_T], int]:
        """Remove the next call; return it, its line, and how many more calls of its key wait there.

        `Line.charge` has to follow.
        """
        active = self._active
        while active[0].credit <= 0:  # the line gets its credit for the next round, and goes to the back
            active[0].credit += _QUANTUM
            active.rotate(-1)
        line = active[0]
        key, calls = next(iter(line.keys.items()))
        call = calls.popleft()
        self.size -= 1
        if calls:
            line.keys.move_to_end(key)
        else:
            del line.keys[key]
            if not line.keys:
                active.popleft()
        return call, line, len(calls)
