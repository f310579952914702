"""Limits the calls a second, by the generic cell rate algorithm (GCRA, ITU-T I.371), which acts like a token bucket.

A *subject* is what is counted together: a whole service, one caller or one key. At 10 calls a second, each call moves
its subject's schedule on by 0.1 s. A call may be ahead of that schedule by a burst, and is refused beyond it.

So each subject needs only one number, the time at which its next call is on schedule, and no timer. A subject whose
time has passed can be forgotten.
"""

import heapq
import math
from dataclasses import KW_ONLY, dataclass
from typing import Final, Literal

from swimring.errors import ConfigError
from swimring.identity import Key

MAX_SUBJECTS: Final = 65_536
"""Callers or keys that are ahead of their schedule in one limit. A further one replaces the least ahead."""

_ROUNDING: Final = 1e-6
"""The part of an interval that sums of intervals may be off by."""


@dataclass(frozen=True, slots=True)
class Rate:
    """A limit of the calls a second: ``Rate(100, per="peer")``. A rate of 0 blocks.

    When a key moves, its new owner counts from 0, so the key may use a full ``burst`` again. A caller is a node or a
    client; ``connect(name="web")`` gives a client a name such as ``web-1f3a9c20``.

    Attributes:
        calls: calls a second; ``Rate(10 / 60)`` is ten a minute.
        per: what is counted together: all calls on each node (``"service"``), those of each caller on each node
            (``"peer"``), or those of each key (``"key"``), which is exact because one node owns the key.
        burst: calls that may come at once after a pause; default: those of one second, at least 1.

    Raises:
        ConfigError: one of them is wrong.
    """

    calls: float
    _: KW_ONLY
    per: Literal["service", "peer", "key"] = "service"
    burst: int | None = None

    def __post_init__(self) -> None:
        if type(self.calls) not in (int, float) or not 0 <= self.calls < math.inf:
            raise ConfigError("rate", self.calls, "calls a second, from 0 on")
        if self.per not in ("service", "peer", "key"):
            raise ConfigError("rate: per", self.per, "one of 'service', 'peer', 'key'")
        if self.burst is not None and (type(self.burst) is not int or self.burst < 1):
            raise ConfigError("rate: burst", self.burst, "a whole number from 1 on")


class RateLimit:
    """The schedules of the subjects of one `Rate` on one node."""

    def __init__(self, rate: Rate) -> None:
        """Give every subject a full burst."""
        self.rate: Final = rate
        self._interval = 1 / rate.calls if rate.calls else math.inf
        self._ahead = ((rate.burst or max(1, int(rate.calls))) - 1 + _ROUNDING) * self._interval
        """The seconds by which a call may be ahead of its schedule."""
        self.forgotten = 0
        """Subjects that got their full burst back early, because the table was full."""
        self._due: dict[bytes, float] = {}
        self._ending: list[tuple[float, bytes]] = []  # a heap with each subject once, at its time or an earlier one

    def subject(self, *, peer: str, key: Key | None) -> bytes:
        """Return the subject of a call. Calls without a key share one."""
        name: Key | None
        if self.rate.per == "peer":
            name = peer
        elif self.rate.per == "key":
            name = key
        else:
            name = None
        return name.encode() if isinstance(name, str) else name or b""

    def wait(self, subject: bytes, *, now: float) -> float:
        """Return the seconds until a call of ``subject`` is allowed: 0 if it is, `math.inf` if it is blocked."""
        if not self.rate.calls:
            return math.inf
        due = self._due.get(subject)
        return 0.0 if due is None else max(0.0, due - self._ahead - now)

    def count(self, subject: bytes, *, now: float) -> None:
        """Count a call that `wait` has allowed."""
        due = self._due.get(subject)
        if due is None:
            self._free_space(now)
            heapq.heappush(self._ending, (now + self._interval, subject))
        self._due[subject] = (now if due is None else max(due, now)) + self._interval

    def _free_space(self, now: float) -> None:
        """Drop the subjects that have their full burst again. If the table stays full, drop the one nearest to that.

        To refuse the new subject instead would let anyone with 65,536 keys lock all others out.
        """
        ending = self._ending
        while ending and (ending[0][0] <= now or len(ending) >= MAX_SUBJECTS):
            listed, subject = ending[0]
            due = self._due[subject]
            if due > max(listed, now):
                heapq.heapreplace(ending, (due, subject))
            else:
                self.forgotten += due > now
                del self._due[heapq.heappop(ending)[1]]
