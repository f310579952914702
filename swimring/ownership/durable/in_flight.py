"""The time limits of the statements that wait for one shard of the storage.

A limit is there to detect silence. A storage that takes many reads at once may still answer them one after another, so
the last of 64 reads of 80 ms would fail although the database answers all the time. Hence the answer to a *queued*
statement renews the limits of the queued ones that began later. Earlier ones keep theirs, so each wait has a bound.

A scan consists of several reads, each of which queues anew. So later statements renew its limit too, for a while.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

import trio

_RENEW_AFTER: Final = 0.2
"""Seconds of a limit that have to be used up before it is renewed, because moving a deadline is costly."""
_SCAN_QUEUES_FOR: Final = 10.0
"""Seconds from the start of a scan in which any answer renews its limit."""


@dataclass(eq=False, slots=True)
class Limit:
    """The time limit of one statement."""

    scope: trio.CancelScope
    since: float
    is_queued: bool
    queues_until: float
    """Until when it may wait behind statements that began later."""


class InFlight:
    """The statements without a result, the oldest first."""

    def __init__(self) -> None:
        self._limits: list[Limit] = []
        self._answered_at = -math.inf
        """When a queued statement was answered last."""

    def add(self, seconds: float, *, is_queued: bool, is_scan: bool) -> Limit:
        """Return the limit for a statement that begins. It counts until `remove`."""
        now = trio.current_time()
        queues_until = now + _SCAN_QUEUES_FOR if is_scan else now
        limit = Limit(trio.CancelScope(deadline=now + seconds), now, is_queued, queues_until)
        self._limits.append(limit)
        return limit

    def note_answer(self, answered: Limit) -> None:
        """Give the statements that may have waited behind this one their whole time again."""
        if not answered.is_queued:
            return
        now = self._answered_at = trio.current_time()
        place = self._limits.index(answered)
        for at, limit in enumerate(self._limits):
            waited = now - limit.since
            if waited < _RENEW_AFTER:
                continue
            is_behind = limit.is_queued and at > place
            if is_behind or now < limit.queues_until:
                limit.scope.deadline += waited
                limit.since = now

    def remove(self, limit: Limit) -> None:
        """Forget a statement that has ended."""
        self._limits.remove(limit)

    def silence(self) -> float:
        """Return the most seconds that a statement has waited without a sign of life; negative without a statement.

        For a queued statement, the answer to a later one is such a sign: under overload, the storage changes the order.
        """
        signs = (max(limit.since, self._answered_at) if limit.is_queued else limit.since for limit in self._limits)
        return trio.current_time() - min(signs, default=math.inf)
