"""The bound on the dials, the attempts to connect to a member, that one node has in flight.

A handshake costs as much processor time as dozens of calls. When a young cluster gets its first keys, each node needs
most other members at the same moment. If all those handshakes shared the processors, none would end within its time
limit, and the answers to the failure detector's pings would wait behind them. Healthy members would be declared dead,
and their keys would need further dials.

Invariant: a dial begins only while fewer than `AT_ONCE` others count as in flight. If the event loop was late recently,
only one counts at a time. Dials beyond that limit begin only when `_SpareTime` shows that the processor has time for
them. The time limits of a dial start when it begins, not while it waits here.

A dial to a silent peer costs nothing, and must not hold up the others on a busy node either. So each dial counts only
for a while: briefly until the peer's kernel has answered, which it does under any load, and longer during the
handshake.
"""

import heapq
import math
import random
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

import trio

from swimring._internal.clean_tasks import start_clean

AT_ONCE: Final = 4
LATE_FROM: Final = 0.1
"""Seconds of lag which show that the processor bounds the dials, and not the round trips."""
CONNECT_COUNTS_FOR: Final = 0.25
"""Seconds. RFC 8305 recommends the same delay before a further attempt to connect."""
HANDSHAKE_COUNTS_FOR: Final = 2.0
_SHUFFLED_WITHIN: Final = 0.1
"""Dials that arrive within so many seconds of each other begin in random order."""
_TICK: Final = 0.02
_TICK_WHILE_SHORT: Final = 0.1
"""Seconds between two measurements while processor time is scarce, since measuring needs some too."""
_TICK_LATE_FROM: Final = 0.04
"""Seconds by which the measuring timer has to be late for a tick to count as late."""
_PUNCTUAL_TICKS: Final = 5
_SHORT_FOR: Final = 2.0


class _SpareTime:
    """Measures by the ticks of a timer how many further dials the processor has time for.

    After five punctual ticks in a row it allows `AT_ONCE` dials, and twice as many after each further one, like the
    slow start of TCP. So an idle node begins a thousand dials within 0.25 s. A late tick ends the row.

    A crowded machine also wakes a process on time, as long as that process does no work. But each step of a handshake
    makes a tick late there. So the processor counts as short while two of the ticks of the last 2 s were late.
    """

    def __init__(self) -> None:
        self._punctual = 0
        self._late_at = deque([-math.inf, -math.inf], maxlen=2)

    def restart(self) -> None:
        """End the row of punctual ticks."""
        self._punctual = 0

    async def measure(self) -> int:
        """Wait for the next tick, and return how many further dials may begin."""
        # `_late_at` has the times of the last two late ticks, the older one first.
        is_short = trio.current_time() < self._late_at[0] + _SHORT_FOR
        due = trio.current_time() + (_TICK_WHILE_SHORT if is_short else _TICK)
        await trio.sleep_until(due)
        is_late = trio.current_time() - due >= _TICK_LATE_FROM
        if is_late:
            self._late_at.append(trio.current_time())
        if is_late or is_short:
            self.restart()
            return 0
        self._punctual += 1
        doublings = self._punctual - _PUNCTUAL_TICKS
        return 0 if doublings < 0 else AT_ONCE << doublings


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
        self._spare_time = _SpareTime()
        self._measuring: trio.CancelScope | None = None  # None while no dial waits

    def enter(self, peer: str) -> trio.Event:
        """Queue the dial to ``peer``; return an event that is set when it may begin. The caller must call `leave`."""
        admitted = trio.Event()
        if not self._waiting and self._free_capacity() > 0:
            self._admit(peer, admitted)
            return admitted
        # The latest dial goes first, so that a lone call does not wait behind a question to all members. Those of one
        # question are shuffled, or all nodes would dial the same few members at the same time.
        rank = trio.current_time() + self._rng.uniform(0, _SHUFFLED_WITHIN)
        self._waiting[peer] = _Waiter(rank, admitted)
        if self._measuring is None:
            self._measuring = trio.CancelScope()
            start_clean(self._nursery, self._measure, self._measuring, name="swimring dial queue")
        return admitted

    def begin_handshake(self, peer: str) -> None:
        """Record that the kernel of ``peer`` has accepted the connection."""
        if peer in self._counts_until:
            self._counts_until[peer] = trio.current_time() + HANDSHAKE_COUNTS_FOR

    def leave(self, peer: str) -> None:
        """Forget the dial to ``peer``, whether it has begun or not."""
        self._waiting.pop(peer, None)
        self._counts_until.pop(peer, None)
        if self._measuring is not None:
            self._admit_waiters(self._free_capacity())

    def _free_capacity(self) -> int:
        now = trio.current_time()
        capacity = 1 if self._recent_lag() >= LATE_FROM else AT_ONCE
        return capacity - sum(until > now for until in self._counts_until.values())

    def _admit(self, peer: str, admitted: trio.Event) -> None:
        # A late loop also sees the kernel's answer late.
        counts_for = min(CONNECT_COUNTS_FOR + 2 * self._recent_lag(), HANDSHAKE_COUNTS_FOR)
        self._counts_until[peer] = trio.current_time() + counts_for
        admitted.set()

    def _admit_waiters(self, count: int) -> None:
        for peer in heapq.nlargest(count, self._waiting, key=lambda name: self._waiting[name].rank):
            self._admit(peer, self._waiting.pop(peer).admitted)
        if not self._waiting and self._measuring is not None:
            self._measuring.cancel()
            self._measuring = None

    async def _measure(self, while_dials_wait: trio.CancelScope) -> None:
        self._spare_time.restart()
        with while_dials_wait:
            while True:
                further = await self._spare_time.measure()
                self._admit_waiters(max(further, self._free_capacity()))
