"""Finds a queue inside a handler, such as that of a pool of connections, and bounds it by Little's law.

Calls may wait inside a handler, where the node cannot see the queue. It sees only how long each call took, and the
call's ``time``: the seconds that it had left when it began. A queue shows as answers that were quick, then all took
more than half of their time, and then a call that missed its deadline. That counts as a *proof* of overload for 10 s. A
long poll, a barrier, a hanging database and a handler that is always slow do not show this pattern.

During a proof, calls beyond a *bound* on those in flight are refused. By Little's law, the handler's rate is the calls
in flight divided by their duration. With 100 calls in flight that take 2 s, it is 50 a second. A call with a time of 1
s should be answered within 0.5 s, so the bound is 25.

A handler that has only become slow can show the same pattern. A bound would then shrink without end: with fewer calls
in flight and the same durations, the measured rate falls, and with it the bound. But in a real queue, calls that found
few others ahead were quick. So the bound holds only while fewer calls bring quicker answers.

Adaptive limits and targets for latency would refuse healthy calls that wait, or would not see such a queue.
"""

import math
from collections import deque
from typing import Final

from .admission import LATE, MAY_WAIT, PROOF_LASTS, SIMILAR
from .caller_patience import CallerPatience

_RUN: Final = 16
"""Answers that the means cover, and that have to be slow in a row."""
_RUN_OF_LEVEL: Final = 8
"""Answers that each mean in `HandlerLoad._by_ahead` covers."""
_LEAST_BOUND: Final = 16
"""A lower bound cures nothing: the handler is slow for another reason than a queue."""


class HandlerLoad:
    """The calls of one handler that have begun to wait in it."""

    __slots__ = ("_ahead", "_by_ahead", "_callers", "_last", "_quickest", "_time", "_took", "in_flight", "until")

    def __init__(self) -> None:
        """Start without calls."""
        self.in_flight = 0
        """The caller counts each call here when it begins to wait, and when it ends."""
        self.until = -math.inf
        """When the proof of overload ends."""
        # Means of the calls in flight when a call began, and of its duration. The quotient is the rate of the handler.
        self._ahead = self._took = 0.0
        self._by_ahead: dict[int, float] = {}  # the mean duration by the calls in flight: 1, 2 to 3, 4 to 7, and so on
        self._last: deque[float] = deque(maxlen=_RUN)
        self._quickest = math.inf  # the shortest duration of an answer since the last proof
        self._time = 0.0  # the greatest time of a call that was late during this proof
        # Learns after how many seconds callers cancel, if they do so long before their deadline.
        self._callers = CallerPatience()

    def answered(self, *, ahead: int, took: float) -> None:
        """Take in an answer to a call that began with ``ahead`` calls in flight, itself included."""
        self._ahead += (ahead - self._ahead) / _RUN
        self._took += (took - self._took) / _RUN
        self._last.append(took)
        if took < self._quickest:
            self._quickest = took
        mean = self._by_ahead.get(level := ahead.bit_length(), took)
        self._by_ahead[level] = mean + (took - mean) / _RUN_OF_LEVEL
        self._callers.stayed(took)

    def unanswered(self, *, ahead: int, took: float, time: float, cancelled: bool, now: float) -> bool:
        """Take in a call that has ended without an answer; return whether it proves overload."""
        # The call has ended before 90 % (`LATE`) of its time. It counts as late only if many callers cancel after about
        # that
        # long, and then that wait is its real time.
        if took < LATE * time:
            if not (cancelled and self._callers.gave_up(waited=took, time=time, now=now)):
                return False
            time = took
        self._time = max(self._time, time) if now < self.until else time
        # Count the call in the means only if its rate, ahead / took, is below the mean rate. Otherwise steady time-outs
        # would raise the bound.
        if ahead * self._took < self._ahead * took:
            self._ahead += (ahead - self._ahead) / _RUN
            self._took += (took - self._took) / _RUN
        # The pattern of a queue needs an earlier answer within a quarter of the time, and then `_RUN` answers in a row
        # that took more than half (`MAY_WAIT`) of it.
        if self._quickest >= time / 4 or len(self._last) < _RUN or min(self._last) <= MAY_WAIT * time:
            return False
        if not self._fewer_are_quicker(time):
            return False
        self._quickest = math.inf
        self.until = now + PROOF_LASTS
        return True

    def refuses(self, *, time: float, now: float) -> bool:
        """Return whether a further call is refused while overload is proven.

        Each refusal prolongs the proof. To prove overload anew, the queue would have to grow until calls are late.
        """
        patience = self._callers.patience(time, now=now)
        # A call with more than twice (`SIMILAR`) the time of the late calls is let in, unless callers are known to
        # cancel early.
        if patience == math.inf and time > SIMILAR * self._time:
            return False  # the rate was measured with few calls in flight, and a batch may get a far higher one
        time = min(time, patience)
        bound = self._bound(time)
        if self.in_flight < max(bound, _LEAST_BOUND) or not self._fewer_are_quicker(time):
            return False
        # Few calls are in flight and the handler is still slow, so a queue is not the cause. End the proof.
        if self.in_flight <= _LEAST_BOUND and bound < _LEAST_BOUND:
            self.until = now
            return False
        self.until = now + PROOF_LASTS
        self._callers.prolong(now=now)
        return True

    def _bound(self, time: float) -> float:
        """Return the calls in flight with which a queue of this rate answers within half of ``time``."""
        return self._ahead / self._took * time * MAY_WAIT if self._took else math.inf

    def _fewer_are_quicker(self, time: float) -> bool:
        """Return whether the last calls that began well below the bound were answered within half of ``time``."""
        bound = self._bound(time)
        if bound == math.inf:
            return True
        # Level n has the calls that began with 2**(n-1) to 2**n - 1 in flight. Take the highest level that lies wholly
        # below three quarters of the bound, so that chance does not decide.
        level = int(0.75 * max(bound, _LEAST_BOUND)).bit_length() - 1
        return self._by_ahead.get(level, 0.0) <= MAY_WAIT * time
