"""A draining node completes the calls it has received, and those that its handlers make."""

from __future__ import annotations

from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING

import pytest
import trio
import trio.testing

from swimring.errors import ConnectionLost, NodeClosed
from swimring.ownership.peers.batcher import MAX_BYTES
from swimring.ownership.rebalancing import state_transfer
from swimring.service import Request, Service
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.calls.call_load import OUTLASTS_LEAVE, Ledger, under_load
from tests.support.simulation.quiescence import check_nothing_left
from tests.support.simulation.settled_cluster import settled_cluster
from tests.support.state.counter_cluster import Counters

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from swimring.testing import SimNode

pytestmark = pytest.mark.costly


def key_of(owner: SimNode) -> str:
    return next(key for key in (f"k{n}" for n in range(1000)) if owner.node.owns(key))


def test_a_handler_on_a_leaving_node_may_still_ask_others(seed: int) -> None:
    async def scenario() -> None:
        ledger = Ledger()
        async with settled_cluster(3, ledger.service) as (cluster, nodes):
            leaver, caller, other = nodes
            answers: list[list[str]] = []

            async def ask() -> None:
                answers.append(await caller.node.call(ledger.slow_relay, key_of(leaver), "c1", 1.2, key_of(other)))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask)
                await trio.sleep(0.1)
                await leaver.drain()
            assert answers == [[leaver.name, other.name]]
            assert ledger.runs == {"c1": 1, "c1 relayed": 1}
            await check_nothing_left(cluster, "ledger")

    run_simulation(scenario, seed=seed)


def test_no_call_fails_while_a_node_leaves_under_heavy_load_in_both_directions(seed: int, in_a_sweep: bool) -> None:
    async def scenario() -> None:
        ledger = Ledger()
        async with settled_cluster(3, ledger.service) as (cluster, nodes):
            leaver = nodes[seed % 3]
            others = [node for node in nodes if node is not leaver]
            async with (
                under_load(
                    cluster, ledger, askers=others, callers=60 if in_a_sweep else 24, pause=0.02, work=0.02, relayed=0.4
                ) as load,
                trio.open_nursery() as nursery,
            ):
                await trio.sleep(0.2)
                # Short calls end while the node announces that it leaves. These are in flight when it closes.
                for number in range(30):
                    call = partial(load.call, idempotent=False, work=OUTLASTS_LEAVE, to=f"key {number + 1}")
                    nursery.start_soon(call, others[number % 2], f"long {number}", f"key {number}")
                await trio.sleep(0.02)
                await leaver.drain()
            load.check(no_failures=True)
            await check_nothing_left(cluster, "ledger")

    run_simulation(scenario, seed=seed)


def test_no_short_stream_breaks_while_a_node_leaves(seed: int, in_a_sweep: bool) -> None:
    """A call with items gets a moment to finish when its key moves, and begins at the new owner if it was refused."""

    async def scenario() -> None:
        app = Service("app")
        states = app.own_keys(int, replicas=1)
        streams = 0

        @app.on("count")
        async def count(request: Request) -> AsyncIterator[int]:
            own = states.of(request)
            for _ in range(3):
                own.state += 1
                await own.checkpoint()
                yield own.state

        clock = Service("clock")  # it has no state, so only the connection waits for its streams

        @clock.on("tick")
        async def tick(request: Request) -> AsyncIterator[str]:
            for _ in range(3):
                await trio.sleep(OUTLASTS_LEAVE / 3)
                yield request.node.name

        async with open_sim_cluster() as cluster:
            caller, leaver, _ = await cluster.start(3, app, clock, profile="lan")
            await cluster.settled()
            has_ended = False

            async def read_ticks() -> None:
                key = next(key for key in map(str, range(100)) if leaver.node.owns(key, service="clock"))
                async with caller.node.open(tick, key) as call:
                    assert [name async for name in call] == [leaver.name] * 3

            async def read(key: str) -> None:
                nonlocal streams
                seen = 0
                while not has_ended:
                    async with caller.node.open(count, key) as call:
                        assert [state async for state in call] == [seen + 1, seen + 2, seen + 3]
                    seen += 3
                    streams += 1
                    await trio.sleep(0.002)

            async with trio.open_nursery() as nursery:
                for number in range(60 if in_a_sweep else 10):
                    nursery.start_soon(read, f"k{number}")
                nursery.start_soon(read_ticks)
                await trio.sleep(0.1)
                await leaver.drain()
                has_ended = True
        assert streams > 200

    run_simulation(scenario, seed=seed)


def test_a_call_that_outlives_its_node_ends_with_it(seed: int) -> None:
    """Even if the caller's task is not one of the node: no call hangs, whatever it waits for."""

    async def scenario() -> None:
        ledger = Ledger()
        async with settled_cluster(3, ledger.service) as (cluster, nodes):
            asker, lost, owner = nodes
            node = asker.node

            async def ask(key: str, work: float) -> None:
                with pytest.raises((ConnectionLost, NodeClosed)):
                    await node.call(ledger.read, key, "c", work)

            key_lost = key_of(lost)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask, key_of(owner), 3600.0)
                nursery.start_soon(ask, key_of(asker), 3600.0)
                lost.freeze()
                nursery.start_soon(ask, key_lost, 3600.0)
                with cluster.network.refuse(lost.name):
                    nursery.start_soon(ask, key_lost, 3600.0)
                    await trio.sleep(0.5)
                    await asker.drain()
                with trio.fail_after(0.1):
                    while nursery.child_tasks:
                        await trio.testing.wait_all_tasks_blocked()
            for key in (key_lost, key_of(owner)):
                with pytest.raises(NodeClosed):
                    await node.call(ledger.read, key, "c", 0.0)

    run_simulation(scenario, seed=seed)


def test_a_node_that_cannot_hand_off_leaves_after_the_time_limit(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_transfer, "HEAD_START", 300.0)

    async def scenario() -> None:
        counters = Counters(replicas=1, idle=1.0)
        async with open_sim_cluster() as cluster:
            leaver, *_ = await cluster.start(3, counters.service, gradual=False, hand_over_within=30)
            await cluster.settled()
            await counters.add_one(cluster, key_of(leaver))
            await trio.sleep(3)
            began = trio.current_time()
            await leaver.drain()
            assert 30 <= trio.current_time() - began < 35
            assert await counters.wrong(cluster, exact=True) == []

    run_simulation(scenario, seed=seed)


def test_an_interrupted_hand_off_continues_with_the_remaining_copies(seed: int) -> None:
    app = Service("blobs")
    blobs = app.own_keys(bytes, idle=1.0, replicas=0)

    @app.on("keep", once=False)
    async def keep(request: Request, size: int) -> None:
        own = blobs.of(request)
        own.state = bytes(size)
        await own.checkpoint()

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            leaver, other, _ = await cluster.start(3, app, gradual=False)
            await cluster.settled()
            for number in range(150):
                await leaver.node.call(keep, f"k{number}", 200_000)
            await trio.sleep(60)
            before = leaver.node.ownership_statistics()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(leaver.node.drain)
                async with aclosing(leaver.node.hand_off.changes()) as changes:
                    async for now in changes:
                        if 0 < now.left < now.total / 2:
                            break
                with cluster.partition(leaver, other):
                    await trio.sleep(20)
                    assert leaver.node.hand_off.now.left > 0
            after = leaver.node.ownership_statistics()
            assert after.handed_off["failed"] > 0, "the connection was lost with what was on its way"
            assert (after.copies, after.copies_sent - before.copies_sent) == (0, before.copies)
            again = after.bytes_sent - before.bytes_sent - before.copy_bytes
            assert again < 4 * MAX_BYTES

    run_simulation(scenario, seed=seed)
