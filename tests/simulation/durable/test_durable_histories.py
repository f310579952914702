"""The calls of a durable key are linearizable under every fault, and each rule that is left out is found."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import pytest
import trio

from swimring import CallError, Request, Service
from swimring.ownership.durable.backend import DurableBackend
from swimring.ownership.durable.storage_client import StorageClient
from swimring.storage.sqlite import statements as sqlite_statements
from swimring.testing import (
    CounterModel,
    NotLinearizable,
    Outcome,
    current_seed,
    dice,
    operation,
)
from tests.support.simulation.quick_profile import QUICK
from tests.support.suite.planted_bugs import is_found

PARTITION = ("partition", 3, 16)
FAULTS = (
    PARTITION, PARTITION, ("wipe", 0.1, 2), ("replace", 0.1, 2), ("pause", 0.5, 8), ("power cut", 0.1, 2),
    ("storage", 1, 7), ("slow storage", 1, 4),
)  # fmt: skip


@dataclass
class Counted(Exception):
    """An error that shows the state."""

    value: int


class Counters:
    """A durable service with a handler of each kind."""

    def __init__(self, *, new_keys):
        self.new_keys = new_keys
        self.service = app = Service("counter", errors=[Counted])
        counters = app.own_keys(int, durable=True)
        self.keys = set()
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
        self.keys.add(key)
        with operation("add", key, 1) if handler in self.writes else operation("read", key) as call:
            try:
                call.result = await node.call(handler, key, number)
            except Counted as error:
                call.result = error.value
            except CallError as error:
                self.refused.update([] if error.maybe_executed else [number])
                raise


async def count_under_faults(cluster, kinds=FAULTS, at_most=4, new_keys=0.5):
    counters, rng = Counters(new_keys=new_keys), dice("clocks", current_seed())
    for skew in (0, 0, rng.uniform(-60, 60), rng.uniform(-3, 3)):
        await cluster.start(1, counters.service, profile=QUICK, skew=skew)
    await cluster.settled()
    async with cluster.load(counters.call, rate=8, patience=20) as load:
        with cluster.failing_storage(0.01), cluster.slow_storage(0.001, 0.03):
            await cluster.random_faults(22, kinds=kinds, at_most=at_most)
        await cluster.power_cut()
        await trio.sleep(1)
        for key in sorted(counters.keys):
            with trio.fail_after(20):
                await counters.make(cluster.nodes[0].node, key, counters.reads[0], -1)
    load.check_linearizable(CounterModel)
    assert not counters.refused & counters.ran
    assert not [record for record in load.records if record.outcome is Outcome.UNEXPLAINED]


@pytest.mark.invariant
async def test_every_history_of_a_durable_key_is_linearizable(cluster, seed):
    await count_under_faults(cluster)


# ------------------------------------------------------------------------------------------------------- planted bugs


async def confirm_nothing(*_arguments, **_options):
    """Answer from memory."""


async def trust_any_check(client, row, *, since):
    """Take the last check for that of this call, and send the next one for later calls."""
    client.check_soon(row)


async def miss_new_rows(client, shard, batch):
    number, now = client._begin()
    fences = await client.storage.fences([row.lease.state_key for row in batch])
    for row, fence in zip(batch, fences, strict=True):
        if not row.has_row or fence == row.lease.fence:
            row.confirm(number, now)
        else:
            client.fail(row, "taken")


UNFENCED_UPDATE = sqlite_statements._UPDATE.replace("AND fence = ?", "AND (true OR fence = ?") + ")"
PLANTED = {
    "a save without the fence": [(sqlite_statements, "_UPDATE", UNFENCED_UPDATE)],
    "reads that are not confirmed": [(DurableBackend, "confirm_answer", confirm_nothing)],
    "a row that appears is not noticed": [(StorageClient, "_send_checks", miss_new_rows)],
    "a check from before the call": [(StorageClient, "check", trust_any_check)],
}
FOUND_BY = {"a save without the fence": 2, "a row that appears is not noticed": 15}
"""Seeds that are known to find them."""


@pytest.mark.slow
@pytest.mark.parametrize("bug", PLANTED)
def test_each_rule_that_is_left_out_is_missed_within_200_seeds(bug, monkeypatch):
    for change in PLANTED[bug]:
        monkeypatch.setattr(*change)
    scenario = partial(count_under_faults, kinds=[PARTITION], at_most=2, new_keys=1.0 if "appears" in bug else 0.0)
    assert is_found(scenario, by=NotLinearizable, first=FOUND_BY.get(bug, 0))
