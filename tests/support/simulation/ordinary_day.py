"""An ordinary day for a program: a dozen users, some of whom give up for good, a roll, and a crash.

A steady load runs all day. A rush of visits precedes each drain, start and crash, so that a few visits suffice to meet
every fault in flight. Seed 0, which CI runs, has a small day: two servers and thinner rushes. The other seeds of a
sweep have three servers.

    day = await Day.begin(cluster, app)
    await day.run(lambda visit: day.node.call(vote, "drinks", "tea"))
    assert len(day.answered) <= await day.node.call(count, "drinks") <= len(day.visits)
"""

import random
from collections import Counter
from dataclasses import dataclass

import trio

from swimring.testing import Outcome

USERS = [f"user{number}" for number in range(12)]
_HANGS = 90
"""Seconds. A visit may wait for a lease to end, or for a reminder of the crashed node."""
_RUSH_RATE = 600
THIN_RUSH_RATE = 400
_RUSH_LASTS = 0.02
_TAKES_ITS_KEYS = 4
"""Seconds in which a node that has joined takes its share."""


@dataclass
class Visit:
    number: int
    user: str
    friend: str
    """The user of a neighbouring visit. Friends are mutual, so calls between their keys cross."""
    is_answered: bool = False
    value: object = None
    error: Exception | None = None

    @property
    def id(self):
        return f"visit {self.number}"


class Day:
    """The ``servers``, and the ``node`` of the users: a member without keys, which no fault hits."""

    def __init__(self, cluster, node, servers, users=USERS, *, rush_rate=_RUSH_RATE):
        self.cluster = cluster
        self.node = node
        self.servers = servers
        self.users = users
        self.rush_rate = rush_rate
        self.visits = []
        self.dice = random.Random(cluster.seed)
        self.has_crashed = False

    @classmethod
    async def begin(cls, cluster, *services, is_full=False, **settings):
        """Start the nodes. With ``is_full``, the day has its full size under seed 0, too."""
        count, rush_rate = (3, _RUSH_RATE) if is_full or cluster.seed else (2, THIN_RUSH_RATE)
        servers = await cluster.start(count, *services, **settings)
        [entrance] = await cluster.start(1)
        await cluster.settled()
        return cls(cluster, entrance.node, servers, rush_rate=rush_rate)

    @property
    def answered(self):
        return [visit for visit in self.visits if visit.is_answered]

    def assert_each_counts_once(self, ids):
        """Assert that ``ids`` has each answered visit once, and each other visit at most once."""
        found = Counter(ids)
        assert not Counter(visit.id for visit in self.answered) - found, "these are lost"
        assert not found - Counter(visit.id for visit in self.visits), "these count twice"

    async def run(self, act, *, rate=1, beside=(), give_up_within=0.02, may_raise=(), crash_may_raise=(), evening=5):
        """Call ``act(visit)`` all day, and assert that each visit is answered unless its user gives up.

        Args:
            act: makes one visit.
            rate: visits per second between the rushes.
            beside: async functions that run until the evening is over, such as followers.
            give_up_within: seconds within which a quarter of the visits give up. Choose the time that a visit takes.
            may_raise: errors that the manual announces for a visit.
            crash_may_raise: errors that it announces only for a crash.
            evening: seconds after the last visit in which work in the background can end.
        """
        loads = []

        async def visit(_node, _number):
            one = self._next_visit()
            try:
                one.value = await act(one)
                one.is_answered = True
            except may_raise as error:
                one.error = error
            except crash_may_raise as error:
                one.error = error
                if not self.has_crashed:
                    raise

        def open_load(rate):
            return self.cluster.load(visit, rate=rate, give_up=0.25, give_up_within=give_up_within, patience=2 * _HANGS)

        async def rush(task_status):
            async with open_load(self.rush_rate + len(loads)) as load:  # equal rates would draw the same moments
                loads.append(load)
                await trio.sleep(0.75 * _RUSH_LASTS)
                task_status.started()
                await trio.sleep(0.25 * _RUSH_LASTS)

        async with trio.open_nursery() as background:
            for function in beside:
                background.start_soon(function)
            await trio.sleep(0.5)
            async with trio.open_nursery() as rushes, open_load(rate) as steady:
                loads.append(steady)
                await self._roll_and_crash(lambda: rushes.start(rush))
            await trio.sleep(evening)
            background.cancel_scope.cancel()
        _assert_ordinary([record for load in loads for record in load.records])
        assert self.answered

    def _next_visit(self):
        place = len(self.visits) % len(self.users)
        self.visits.append(Visit(len(self.visits), self.users[place], self.users[place ^ 1]))
        return self.visits[-1]

    async def _roll_and_crash(self, rush):
        for server in self.servers:
            await rush()
            await server.drain()
            await server.restart()
            await rush()
            await self.cluster.settled()
            await trio.sleep(_TAKES_ITS_KEYS)
        await rush()
        victim = self.dice.choice(self.servers)
        self.has_crashed = True
        victim.crash()
        await trio.sleep(2)
        await victim.restart()
        await self.cluster.settled()


def _assert_ordinary(records):
    for record in records:
        if record.error is not None:
            raise record.error
        assert record.latency < _HANGS, "a visit hangs"
    assert any(record.outcome is Outcome.ABANDONED for record in records), "no user has given up"


class Provider:
    """An outside system that takes an idempotency key. It loses the first reply for one key in ten."""

    def __init__(self, *, loses_replies=True):
        self.charges = {}
        self._loses_replies = loses_replies

    async def charge(self, idempotency_key, what):
        is_lost = self._loses_replies and idempotency_key not in self.charges and len(self.charges) % 10 == 0
        self.charges.setdefault(idempotency_key, what)
        await trio.sleep(0.02)
        if is_lost:
            raise ConnectionError("the reply was lost")
