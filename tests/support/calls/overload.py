"""A service whose handlers take virtual time, and callers that do not wait for answers.

All simulated nodes share one clock, so callers stall while a handler computes. Each call therefore counts from
the moment at which it was due, and all calls that are due begin together.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field

import trio

from swimring import CallError, Instrument, Request, Service
from swimring.testing import current_seed, dice

STEP = 0.01
"""Seconds of one handler, so a node or a key answers 100 calls a second."""
CAPACITY = 1 / STEP
TIME = 1.0


def compute(seconds):
    """Block the event loop. Packets arrive meanwhile."""
    clock = trio.lowlevel.current_clock()
    clock.jump(seconds)
    clock._wake()


class Work:
    """The service ``work``. With ``keyed``, its keys have a state, and their calls take turns."""

    def __init__(self, *, keyed=False, places=20, handler=None, **limits):
        self.service = Service("work", **limits)
        self.pool = trio.CapacityLimiter(places)
        self.running = self.most_running = self.begun = 0
        self.begun_late = 0
        if keyed:
            self.service.own_keys(int, replicas=0)

        @self.service.on("work", idempotent=True, **(handler or {}))
        async def work(
            request: Request, before: float = 0, wait: float = 0, after: float = 0, pooled: bool = False
        ) -> int:
            self.begun += 1
            self.begun_late += trio.current_time() > request.deadline
            self.running += 1
            self.most_running = max(self.most_running, self.running)
            try:
                compute(before)
                if pooled:
                    async with self.pool:
                        await trio.sleep(wait)
                elif wait:
                    await trio.sleep(wait)
                compute(after)
            finally:
                self.running -= 1
            return 1

        self.work = work


class Seen(Instrument):
    """Counts refusals by limit, held calls, attempts, and avoided nodes by name and reason."""

    def __init__(self):
        self.refused, self.avoided = Counter(), Counter()
        self.held = self.arrived = 0

    def call_refused(self, ns, cmd, key, peer, limit):
        self.refused[limit] += 1

    def call_held(self, ns, cmd, node, seconds):
        self.held += 1

    def node_avoided(self, service, node, reason):
        self.avoided[node, reason] += 1

    def handler_finished(self, ns, cmd, key, outcome, seconds):
        self.arrived += ns == "work"


async def outcome_of(caller, fields, *, within=TIME, leaves=False):
    """Return ``ok`` or the name of the error. A caller that ``leaves`` cancels its call, and sends no deadline."""
    message = {"ns": "work", "cmd": "work", **fields}
    try:
        if not leaves:
            await caller.request(message, idempotent=True, within=within)
            return "ok"
        async with trio.open_nursery() as nursery:

            async def leave():
                await trio.sleep(within)
                nursery.cancel_scope.cancel()

            nursery.start_soon(leave)
            found = "left"
            found = await outcome_of(caller, fields, within=None)
            nursery.cancel_scope.cancel()
    except (trio.TooSlowError, CallError) as error:
        return type(error).__name__
    return found


@dataclass
class Offered:
    """The calls that have ended in the measured ``seconds``."""

    seconds: float
    outcomes: Counter = field(default_factory=Counter)
    took: list = field(default_factory=list)

    def goodput(self, capacity=math.inf):
        """Return the answers in time as a part of what could be answered."""
        return len(self.took) / min(self.outcomes.total(), capacity * self.seconds)

    @property
    def median(self):
        return sorted(self.took)[len(self.took) // 2]


async def offer(node, fields, rate, *, key="many", warm=3.0, seconds=3.0, leaves=False):
    """Make ``rate`` calls a second at random moments. ``key`` is ``many``, ``new``, None, or the only key."""
    rng, offered = dice("load", current_seed(), node.name, str(key)), Offered(seconds)

    async def make(due):
        chosen = {"many": f"k{rng.randrange(1000)}", "new": f"k{rng.getrandbits(48)}"}.get(key, key)
        outcome = await outcome_of(node, fields if chosen is None else {"key": chosen, **fields}, leaves=leaves)
        now = trio.current_time()
        if now >= began + warm:
            offered.outcomes["too late" if outcome == "ok" and now - due > TIME else outcome] += 1
            if outcome == "ok" and now - due <= TIME:
                offered.took.append(now - due)

    began = due = trio.current_time()
    async with trio.open_nursery() as nursery:
        while due < began + warm + seconds:
            await trio.sleep_until(due)
            while due <= trio.current_time():
                nursery.start_soon(make, due)
                due += rng.expovariate(rate)
        nursery.cancel_scope.cancel()  # a deadline would travel with the calls
    return offered


async def together(*functions):
    """Run async functions without arguments at once, and return their results."""
    results = [None] * len(functions)

    async def run(at):
        results[at] = await functions[at]()

    async with trio.open_nursery() as nursery:
        for at in range(len(functions)):
            nursery.start_soon(run, at)
    return results
