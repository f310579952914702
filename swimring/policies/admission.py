"""Which waiting call begins next, and which one is refused.

The *time* of a call is the number of seconds that it had left when it arrived. No rule here has a target for latency,
because such a target refuses calls that are slow and healthy. A line refuses only after its calls have been late.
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
"""Further waiting calls of one key from which on a refusal names the key."""

_SHORTEST_DEPARTURE: Final = 0.1
_DEPARTURES: Final = 3
_OUTLASTS: Final = 1.25
"""The multiple of the longest wait of callers that leave which a late cancellation does not explain."""
_LAST_CALLS: Final = (1 << 32) - 1
_QUANTUM: Final = 0.001
_LEAST_CHARGE: Final = 0.00005
_MOST_DEBT: Final = 0.1
_MOST_IDLE_LINES: Final = 1024

_T = TypeVar("_T")


class Departures:
    """Finds out how long callers wait that cancel their calls in place of a deadline, as browsers and asyncio do.

    Three of the last 32 calls must have been given up, each after at least 0.1 s. A line that is offered 1.1 times its
    capacity loses a tenth of its calls this way, and answers the others too late.

    A few hasty callers among patient ones look the same at first. So callers have to go on leaving for half of their
    wait, and three calls that outlast the longest of these waits refute it.
    """

    __slots__ = ("_first", "_last", "_longest", "_many_at", "_outlasted", "_recent", "_time", "_until", "_waited")

    def __init__(self) -> None:
        """Start without calls."""
        self._recent = 0  # a bit for each of the last calls, set if it was given up
        self._outlasted = 0  # the same, set if it stayed for longer than `_longest`
        self._first = self._last = -math.inf  # when the current series of departures began, and its last sign
        self._many_at = -math.inf  # when three of the last calls had last been given up
        self._longest = math.inf  # the longest wait in that series
        self._time = self._waited = 0.0
        self._until = -math.inf

    def stayed(self, waited: float) -> bool:
        """Count a call whose caller has waited so long; return whether that is longer than those who leave."""
        outlasts = waited > _OUTLASTS * self._longest
        self._recent = (self._recent << 1) & _LAST_CALLS
        if outlasts or self._outlasted:
            self._outlasted = (self._outlasted << 1 | outlasts) & _LAST_CALLS
            if self._outlasted.bit_count() >= _DEPARTURES:
                self._recent = self._outlasted = 0
                self._last = self._many_at = self._until = -math.inf
                self._longest = math.inf
        return outlasts

    def gave_up(self, *, waited: float, time: float, now: float) -> bool:
        """Count a call that was cancelled; return whether enough callers leave.

        Their wait is not learnt again while it holds: refusals at half of it would leave only shorter waits to learn.
        """
        if waited < _SHORTEST_DEPARTURE:
            return False
        # While a patience holds, no caller leaves. A lasting overload does not need a second confirmation after that.
        if now > max(self._last, self._until) + PROOF_LASTS:
            self._first = now
            self._longest = 0.0
        self._last = now
        self._longest = max(self._longest, waited)
        self._recent = (self._recent << 1 | 1) & _LAST_CALLS
        if self._recent.bit_count() >= _DEPARTURES:
            self._many_at = now
        # One more departure confirms it. Once a line is full, most callers leave during their handler, unseen here.
        if now > self._many_at + SIMILAR * waited or now < self._first + PATIENCE * waited:
            return False
        if self.patience(time, now=now) == math.inf:
            self._time = time
            self._waited = waited
            self._until = now + PROOF_LASTS
        return True

    def prolong(self, *, now: float) -> None:
        """Keep what was learnt for as long as a proof lasts."""
        if now < self._until:
            self._until = now + PROOF_LASTS

    def patience(self, time: float, *, now: float) -> float:
        """Return how long the caller of a call with that ``time`` is known to wait; `math.inf` if that is not known."""
        is_alike = self._time / SIMILAR <= time <= self._time * SIMILAR
        return self._waited if is_alike and now < self._until else math.inf


class OverloadProof:
    """Whether the calls of one line are late."""

    __slots__ = ("_departures", "_time", "_until")

    def __init__(self) -> None:
        """Start without a proof."""
        self._departures = Departures()
        self._time = 0.0
        self._until = -math.inf

    def refuses(self, *, waited: float, time: float, now: float) -> bool:
        """Take in the wait of the call that has reached the front, and return whether that call is refused."""
        outlasts = self._departures.stayed(waited)
        if waited >= LATE * time:
            if now >= self._until:
                self._time = time
                self._until = now + PROOF_LASTS
            elif time > self._time:
                self._time = time
        if now < self._until and time <= SIMILAR * self._time and waited > PATIENCE * time:
            return True
        return not outlasts and waited > PATIENCE * self._departures.patience(time, now=now)

    def retry_after(self, *, time: float, spread: float, now: float) -> float:
        """Return the pause of a refused call. ``spread``, from 0 to 1, keeps the calls from coming back in waves.

        A caller that leaves has done so by then. Else its call would come back with a wait that no line can see.
        """
        patience = self._departures.patience(time, now=now)
        return spread * min(1.0, time) if patience >= time else patience * (1 - PATIENCE + spread * PATIENCE)

    def cancelled(self, *, waited: float, time: float, now: float) -> None:
        """Take in a call that was cancelled while it waited, at its deadline or before."""
        if waited >= LATE * time:
            self.refuses(waited=waited, time=time, now=now)
        else:
            self._departures.gave_up(waited=waited, time=time, now=now)


class Line(Generic[_T]):
    """The waiting calls of one caller for one service."""

    __slots__ = ("credit", "keys", "proof")

    def __init__(self) -> None:
        """Made by `AdmissionQueue`."""
        self.keys: OrderedDict[object, deque[_T]] = OrderedDict()
        self.credit = 0.0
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

    def put(self, call: _T, *, service: str, caller: str, key: object) -> None:
        """Add a call to its line. A call without a key counts as a key of its own."""
        line = self._lines.get((service, caller))
        if line is None:
            if len(self._lines) > len(self._active) + _MOST_IDLE_LINES:
                self._lines = {name: kept for name, kept in self._lines.items() if kept.keys}
            line = self._lines[service, caller] = Line()
        if not line.keys:
            self._active.append(line)
        line.keys.setdefault(call if key is None else key, deque()).append(call)
        self.size += 1

    def pop(self) -> tuple[_T, Line[_T], int]:
        """Remove the next call; return it, its line, and how many more calls of its key wait there.

        `Line.charge` has to follow.
        """
        active = self._active
        while active[0].credit <= 0:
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
