"""The calls of a durable key are linearizable under every fault, and each rule that is left out is found."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass

import pytest
import trio

from swimring import CallError, Request, Service
from swimring.ownership.durable import storage_client
from swimring.ownership.durable.backend import DurableBackend
from swimring.ownership.durable.storage_client import StorageClient
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation
from swimring.testing.database import SimulatedDatabase
from tests.support.quick_profile import QUICK

FAULTS = ("partition", "partition", "crash", "pause", "drain", "power cut", "storage away", "slow storage")


@dataclass
class Counted(Exception):
    """An error that shows the state."""

    value: int


@dataclass
class Call:
    adds: bool
    began: float
    ended: float = math.inf
    value: int | None = None
    is_refused: bool = False


class Counters:
    """A durable service with a handler of each kind, and the history of its calls."""

    def __init__(self, *, new_keys):
        self.new_keys = new_keys
        self.service = app = Service("counter", errors=[Counted])
        counters = app.own_keys(int, durable=True)
        self.history = defaultdict(list)
        self.ran, self.refused = set(), set()

        async def add(request: Request, number: int) -> int:
            counters.of(request).state += 1
            return counters.of(request).state

        async def add_plainly(request: Request, number: int) -> int:
            self.ran.add(number)
            return await add(request, number)

        async def read(request: Request, number: int) -> int:
            return counters.of(request).state

        async def fail(request: Request, number: int) -> int:
            raise Counted(counters.of(request).state)

        self.writes = [
            app.on("once", once=True)(add),
            app.on("pure", once=True, pure=True)(add),
            app.on("plain")(add_plainly),
        ]
        self.reads = [
            app.on("read", idempotent=True)(read),
            app.on("shared", idempotent=True, shared=True)(read),
            app.on("fail", idempotent=True)(fail),
        ]

    async def call(self, node, number):
        rng = dice("call", current_seed(), number)
        key = f"new{trio.current_time() // 3}" if rng.random() < self.new_keys else f"k{rng.randrange(3)}"
        await self.make(node, key, rng.choice(self.writes if rng.random() < 0.35 else self.reads), number)

    async def make(self, node, key, handler, number):
        call = Call(adds=handler in self.writes, began=trio.current_time())
        self.history[key].append(call)
        with trio.move_on_after(20):
            try:
                call.value = await node.call(handler, key, number)
            except Counted as error:
                call.value = error.value
            except CallError as error:
                call.is_refused = not error.maybe_executed
                self.refused.update([number] if call.is_refused else [])
                return
            call.ended = trio.current_time()

    def wrong(self):
        found = [f"{key}: {one}" for key, calls in self.history.items() for one in violations(calls)]
        return found + [f"the refused call {number} ran" for number in self.refused & self.ran]


def violations(calls):
    """Yield why no order of these calls is that of a counter. The values of its increments fix the order."""
    done = [call for call in calls if call.value is not None]
    sums = [call.value for call in done if call.adds]
    if len(set(sums)) < len(sums):
        yield "an increment was lost"
    unknown = [call.began for call in calls if call.adds and call.value is None and not call.is_refused]
    for call in done:
        if any(one.ended < call.began and one.value + call.adds > call.value for one in done):
            yield f"the stale value {call.value}"
        if any(one.adds and one.began > call.ended and one.value <= call.value for one in done):
            yield f"the value {call.value} before its increment"
        if call.value - sum(one <= call.value for one in sums) > sum(began < call.ended for began in unknown):
            yield "an increment counts twice"


async def inject(cluster, fault, rng):
    node = rng.choice(cluster.nodes)
    if fault == "partition":
        order = rng.sample(cluster.nodes, len(cluster.nodes))
        with cluster.partition(order[:2], order[2:]):
            await trio.sleep(rng.uniform(3, 16))
    elif fault == "pause":
        node.pause()
        await trio.sleep(rng.uniform(0.5, 8))
        node.resume()
    elif fault == "power cut":
        await cluster.power_cut(rng.uniform(0.1, 2))
    elif fault == "storage away":
        with cluster.storage_away(rng.choice([None, [node]])):
            await trio.sleep(rng.uniform(1, 7))
    elif fault == "slow storage":
        with cluster.slow_storage(0.05, 1.0):
            await trio.sleep(rng.uniform(1, 4))
    else:
        await node.drain() if fault == "drain" else node.crash()
        await trio.sleep(rng.uniform(0.1, 2))
        await node.restart(data=False)


async def count_under_faults(faults=FAULTS, new_keys=0.5):
    counters, rng = Counters(new_keys=new_keys), dice("faults", current_seed())
    async with open_sim_cluster() as cluster:
        for skew in (0, 0, rng.uniform(-60, 60), rng.uniform(-3, 3)):
            await cluster.start(1, counters.service, profile=QUICK, skew=skew)
        await cluster.settled()
        with cluster.failing_storage(0.01), cluster.slow_storage(0.001, 0.03):
            async with cluster.load(counters.call, rate=8):
                for _ in range(3):
                    await inject(cluster, rng.choice(faults), rng)
                    await trio.sleep(rng.uniform(0, 2))
        await cluster.power_cut()
        await trio.sleep(1)
        for key in list(counters.history):
            await counters.make(cluster.nodes[0].node, key, counters.reads[0], -1)
            assert counters.history[key][-1].value is not None
    return counters.wrong()


@pytest.mark.invariant
def test_every_history_of_a_durable_key_is_linearizable(seed):
    assert run_simulation(count_under_faults, seed=seed) == []


# ------------------------------------------------------------------------------------------------------- planted bugs


async def confirm_nothing(*_arguments, **_options):
    """Answer from memory."""


async def trust_any_check(client, row, *, since):
    """Take the last check for that of this call, and send the next one for later calls."""
    client.check_soon(row)


async def miss_new_rows(client, batch):
    number, now = client._begin()
    fences = await client.storage.fences([row.lease.state_key for row in batch])
    for row, fence in zip(batch, fences, strict=True):
        if not row.has_row or fence == row.lease.fence:
            storage_client._confirm(row, number, now)
        else:
            client.fail(row, "taken")


PLANTED = {
    "a save without the fence": [(SimulatedDatabase, "accepts", lambda *_: True)],
    "reads that are not confirmed": [(DurableBackend, "confirm_answer", confirm_nothing)],
    "a row that appears is not noticed": [(StorageClient, "_send_checks", miss_new_rows)],
    "a check from before the call": [(StorageClient, "check", trust_any_check)],
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", PLANTED)
def test_each_rule_that_is_left_out_is_missed_within_200_seeds(bug, monkeypatch):
    for change in PLANTED[bug]:
        monkeypatch.setattr(*change)
    assert any(
        run_simulation(count_under_faults, ("partition",), 1.0 if "appears" in bug else 0.0, seed=seed)
        for seed in range(200)
    )
