"""Learns how long callers really wait. Some cancel a call long before its deadline, as browsers and asyncio do.

A *departure* is a call that was cancelled after at least 0.1 s. Departures that are at most 10 s apart form a *series*.
The *patience* is the number of seconds after which callers leave. Here, calls have 30 s, but are cancelled after 1 s:

    at 5.0 s   two calls depart               nothing is learnt: they are too few
    at 5.1 s   a third departs                nothing is learnt: the series is too short
    at 5.6 s   a fourth departs               the patience is 1 s, until 15.6 s, for calls that have 15 to 60 s
    at 7.0 s   three have stayed for 1.3 s    they *outlast* the departures, so the patience is forgotten

The wait of a departure becomes the patience if both of these hold:

1. Three of 32 calls in a row have departed, at most twice that wait ago. So few suffice, because a line that is offered
   1.1 times its capacity loses only a tenth of its calls this way, and answers the others too late.
2. The series has lasted for half of that wait. A few hasty callers among patient ones look like overload at first,
   and this lets the patient ones show.

As in `admission.py`, the ``time`` of a call is a duration: the seconds that it had left when it arrived.
"""

import math
from typing import Final

_SHORTEST_DEPARTURE: Final = 0.1
"""Seconds. A call that is cancelled sooner was not given up for its wait."""
_MANY: Final = 3
"""So many of the last 32 calls count as evidence."""
_OUTLASTS: Final = 1.25
"""A call outlasts the departures if it waits this multiple of their longest wait. A cancellation takes time to come."""
_LAST_CALLS: Final = (1 << 32) - 1
"""The mask of a history that has one bit for each of the last 32 calls. The lowest bit is the newest."""
_EVIDENCE_LASTS: Final = 2.0
"""For condition 1, as a multiple of the departure's wait."""
_SHORTEST_SERIES: Final = 0.5
"""For condition 2, as a multiple of the departure's wait."""
_LONGEST_GAP: Final = 10.0
"""Seconds between two departures of one series."""
_PATIENCE_LASTS: Final = 10.0
"""Seconds for which a patience holds: as long as a proof of overload."""
_ALIKE: Final = 2.0
"""A patience holds for calls whose time differs by at most this factor from that of the departure."""


class CallerPatience:
    """The patience of the callers of one line, or of one handler."""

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
        """The moment of the latest departure at which condition 1 held."""
        self._series_began = -math.inf
        self._last_departure = -math.inf
        self._longest_wait = math.inf
        """The longest wait of a departure in the series. Without a series it is infinite, so no call outlasts it."""
        self._patience = 0.0
        """What was learnt, in seconds. It holds for calls with about the time `_time`, until the moment `_until`."""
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
        evidence_is_stale = now > self._many_departed_at + _EVIDENCE_LASTS * waited
        series_is_too_short = now < self._series_began + _SHORTEST_SERIES * waited
        if evidence_is_stale or series_is_too_short:
            return False
        # A patience that holds is not learnt again: refusals at half of it would leave only shorter waits to learn.
        if self.patience(time, now=now) == math.inf:
            self._patience = waited
            self._time = time
            self._until = now + _PATIENCE_LASTS
        return True

    def _add_departure(self, waited: float, now: float) -> None:
        # While a patience holds, calls are refused before their callers leave. That period is no gap in the series.
        series_has_ended = now > max(self._last_departure, self._until) + _LONGEST_GAP
        if series_has_ended:
            self._series_began = now
            self._longest_wait = 0.0
        self._last_departure = now
        self._longest_wait = max(self._longest_wait, waited)
        self._departed = (self._departed << 1 | 1) & _LAST_CALLS
        if self._departed.bit_count() >= _MANY:
            self._many_departed_at = now

    def prolong(self, *, now: float) -> None:
        """Renew a patience that still holds. `HandlerLoad` does so at each refusal; a line never does."""
        if now < self._until:
            self._until = now + _PATIENCE_LASTS

    def patience(self, time: float, *, now: float) -> float:
        """Return how long the caller of a call with that ``time`` is known to wait; `math.inf` if that is not known."""
        is_alike = self._time / _ALIKE <= time <= self._time * _ALIKE
        if is_alike and now < self._until:
            return self._patience
        return math.inf
