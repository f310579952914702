"""The bound on the dials that one node has in flight.

A handshake costs as much processor time as dozens of calls. When a young cluster gets its first keys, each node needs
most other members at the same moment. If all those handshakes shared the processors, none would end within its time
limit, and the acks of probes would wait behind them. Healthy members would be declared dead, and their keys would
need further dials.

Invariant: a dial begins only while fewer than `AT_ONCE` others count, or none if the event loop is late. Its time
limits begin then, too.

A dial to a silent peer costs nothing, and must not hold up the others. So each dial counts only for a while: briefly
until the peer's kernel has answered, which it does under any load, and longer during the handshake.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from swimring._internal.clean_tasks import start_clean

if TYPE_CHECKING:
    import random
    from collections.abc import Callable

AT_ONCE: Final = 4
LATE_FROM: Final = 0.1
"""Seconds of lag which show that the processor bounds the dials, and not the round trips."""
CONNECT_COUNTS_FOR: Final = 0.25
"""Seconds. RFC 8305 recommends the same delay before a further attempt to connect."""
HANDSHAKE_COUNTS_FOR: Final = 2.0
_SHUFFLED_WITHIN: Final = 0.1
"""Dials that arrive within so many seconds of each other begin in random order."""


class _Waiter(NamedTuple):
    rank: float
    admitted: trio.Event


class DialQueue:
    """Decides when each dial of a pool begins. `Limits.dials` bounds the number that wait."""

    def __init__(self, nursery: trio.Nursery, rng: random.Random, recent_lag: Callable[[], float]) -> None:
        """``recent_lag`` returns by how many seconds the timers of this process have lately been late."""
        self._recent_lag = recent_lag
        self._nursery = nursery
        self._rng = rng
        self._counts_until: dict[str, float] = {}  # by peer, for each dial that has begun and not ended
        self._waiting: dict[str, _Waiter] = {}
        self._sleep: trio.CancelScope | None = None  # None while no task runs `_admit_waiters`

    def enter(self, peer: str) -> trio.Event:
        """Queue the dial to ``peer``; return an event that is set when it may begin. The caller must call `leave`."""
        admitted = trio.Event()
        if not self._waiting and len(self._counted()) < self._capacity():
            self._admit(peer, admitted)
            return admitted
        # The latest dial goes first, so that a lone call does not wait behind a question to all members. Those of one
        # question are shuffled, or all nodes would dial the same few members at the same time.
        rank = trio.current_time() + self._rng.uniform(0, _SHUFFLED_WITHIN)
        self._waiting[peer] = _Waiter(rank, admitted)
        if self._sleep is None:
            self._sleep = trio.CancelScope()
            start_clean(self._nursery, self._admit_waiters, name="swimring dial queue")
        return admitted

    def begin_handshake(self, peer: str) -> None:
        """Record that the kernel of ``peer`` has accepted the connection."""
        if peer in self._counts_until:
            self._counts_until[peer] = trio.current_time() + HANDSHAKE_COUNTS_FOR

    def leave(self, peer: str) -> None:
        """Forget the dial to ``peer``, whether it has begun or not."""
        self._waiting.pop(peer, None)
        self._counts_until.pop(peer, None)
        if self._sleep is not None:
            self._sleep.cancel()

    def _capacity(self) -> int:
        if self._recent_lag() >= LATE_FROM:
            return 1
        return AT_ONCE

    def _counted(self) -> list[float]:
        """Return for each dial that counts when it stops counting."""
        now = trio.current_time()
        return [until for until in self._counts_until.values() if until > now]

    def _admit(self, peer: str, admitted: trio.Event) -> None:
        # A late loop also sees the kernel's answer late.
        counts_for = min(CONNECT_COUNTS_FOR + 2 * self._recent_lag(), HANDSHAKE_COUNTS_FOR)
        self._counts_until[peer] = trio.current_time() + counts_for
        admitted.set()

    async def _admit_waiters(self) -> None:
        while self._waiting:
            counted = self._counted()
            if len(counted) < self._capacity():
                peer = max(self._waiting, key=lambda name: self._waiting[name].rank)
                self._admit(peer, self._waiting.pop(peer).admitted)
            else:
                with trio.CancelScope(deadline=min(counted)) as self._sleep:
                    await trio.sleep_forever()
        self._sleep = None
