"""Lost and frozen machines: no call waits for them longer than the failure detector does."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import ConnectionLost, Request, Service
from swimring.service import ByteStream, Reply
from swimring.swim import MemberFailed, MemberJoined, Rumour
from swimring.testing import run_simulation
from tests.support.membership.partition_times import time_until_served
from tests.support.simulation.settled_cluster import settled_cluster
from tests.support.state.counter_cluster import Counters

if TYPE_CHECKING:
    from swimring import Node
    from swimring.testing import SimNode

app = Service("slow")


@app.on("wait")
async def wait(request: Request) -> None:
    await trio.sleep_forever()


def test_a_call_in_flight_is_lost_when_its_owner_is_declared_dead(seed: int) -> None:
    async def scenario() -> None:
        async with settled_cluster(5, app) as (cluster, nodes):
            owner = cluster.owner_of("k")
            caller = next(node for node in nodes if node is not owner)
            lost: list[float] = []

            async def call() -> None:
                with pytest.raises(ConnectionLost) as caught:
                    await caller.node.call(wait, "k")
                assert (caught.value.key, caught.value.owner, caught.value.maybe_executed) == ("k", owner.name, True)
                lost.append(trio.current_time())

            async with trio.open_nursery() as nursery:
                nursery.start_soon(call)
                await trio.sleep(1)
                owner.freeze()
                declared = await _told(caller.node, MemberFailed, owner.name)
            assert lost == [declared]

    run_simulation(scenario, seed=seed)


@pytest.mark.costly
@pytest.mark.parametrize("fate", ["pause", "freeze"])
def test_idempotent_calls_are_answered_by_the_next_owner_once_the_owner_is_declared_dead(seed: int, fate: str) -> None:
    async def scenario() -> None:
        counters = Counters(replicas=1)
        async with settled_cluster(5, counters.service) as (cluster, _nodes):
            (asker,) = await cluster.start(1, counters.service, weight=0)
            await cluster.settled()
            keys = [f"k{number}" for number in range(30)]
            for key in keys:
                await asker.node.call(counters.add, key)
            owner = cluster.owner_of(keys[0], counters.service)
            answered: list[float] = []

            async def read(key: str) -> None:
                assert await asker.node.call(counters.read, key) == 1
                answered.append(trio.current_time())

            async with trio.open_nursery() as nursery:
                getattr(owner, fate)()
                for key in keys:
                    nursery.start_soon(read, key)
                declared = await _told(asker.node, MemberFailed, owner.name)
            assert declared < max(answered) < declared + 1

    run_simulation(scenario, seed=seed)


def test_a_member_wrongly_declared_dead_is_connected_again_at_once(seed: int) -> None:
    async def scenario() -> None:
        async with settled_cluster(4, app) as (_cluster, (asker, other, *_)):
            life = other.node.me.id
            other.pause()
            await _told(asker.node, MemberFailed, other.name)
            other.resume()
            await _told(asker.node, MemberJoined, other.name)
            await trio.sleep(0.6)  # the longest that a snapshot of the ring waits for further changes, and a bit
            assert other.node.me.id == life
            with trio.fail_after(0.1):
                await asker.node.peer(other.name).request({"ns": "swimring", "cmd": "info"}, idempotent=True)

    run_simulation(scenario, seed=seed)


def test_no_call_waits_for_a_stream_that_is_slow_to_end_when_their_connection_is_lost(seed: int) -> None:
    async def linger(stream: ByteStream) -> None:
        await stream.send(b"here")
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(30)

    app = Service("slow")

    @app.on("follow")
    async def follow(request: Request) -> Reply[None]:
        return Reply(None, {"slow": linger})

    @app.on("wait")
    async def wait(request: Request) -> None:
        await trio.sleep_forever()

    async def scenario() -> None:
        async with settled_cluster(3, app) as (_cluster, (asked, other, _)), trio.open_nursery() as nursery:

            async def hold() -> None:
                async with other.node.peer(asked.name).open(follow) as call:
                    await (await call.result()).streams["slow"].receive()
                    await trio.sleep_forever()

            nursery.start_soon(hold)
            await trio.sleep(1)
            nursery.start_soon(_crash_soon, other)
            began = trio.current_time()
            with pytest.raises(ConnectionLost):
                await asked.node.peer(other.name).call(wait)
            assert trio.current_time() - began < 2
            nursery.cancel_scope.cancel()

    run_simulation(scenario, seed=seed)


async def _crash_soon(node: SimNode) -> None:
    await trio.sleep(1)
    node.crash()


def test_a_death_that_was_refuted_before_it_was_acted_on_costs_no_call(seed: int) -> None:
    app = Service("brief")

    @app.on("pause")
    async def pause(request: Request) -> str:
        await trio.sleep(1)
        return request.node.name

    async def scenario() -> None:
        async with settled_cluster(4, app) as (cluster, nodes):
            owner = cluster.owner_of("k")
            caller = next(node for node in nodes if node is not owner)

            async def hear_both_at_once() -> None:
                await trio.sleep(0.5)
                life, observed = owner.node.me, caller.node._gossiper._observed
                observed.confirm_dead(life.id)
                observed.merge([Rumour(member=replace(life, incarnation=life.incarnation + 1))])

            async with trio.open_nursery() as nursery:
                nursery.start_soon(hear_both_at_once)
                assert await caller.node.call(pause, "k") == owner.name

    run_simulation(scenario, seed=seed)


async def _told(node: Node, kind: type[MemberFailed | MemberJoined], name: str) -> float:
    """Wait until a node has that status for a member; return the time."""
    async with node._wiring.member_events() as events:
        async for event in events:
            if isinstance(event, kind) and event.member.name == name:
                return trio.current_time()
    raise AssertionError("unreachable")


def test_two_of_five_nodes_wait_for_no_confirmation_from_the_other_side() -> None:
    times = sorted(run_simulation(time_until_served, "lan", 2, seed=seed)[2] for seed in range(3))
    assert times[1] < 14, "without a third accuser, a suspicion alone takes 11.4 s"
