"""What operators do to whole nodes: cordon, uncordon, drain, evict."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.builtin import NAMESPACE
from swimring.errors import ConfigError, Evicted, InvalidRequest, NodeClosed, Unreachable
from swimring.service import Request, Service
from swimring.swim import Phase, Status
from tests.support.simulation.simulated_nodes import Shop, hold, key_of, node_at, nodes_at, simulated

if TYPE_CHECKING:
    from swimring.node import Node
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


seen_from_afar = Service(NAMESPACE)


@seen_from_afar.on("drain", idempotent=True)
async def drain(request: Request) -> AsyncIterator[dict[str, int]]:
    raise NotImplementedError
    yield {}


async def wait_rings(nodes: list[Node], count: int) -> None:
    with trio.fail_after(10):
        for node in nodes:
            await node.wait_ring(nodes=count)


@simulated
async def test_a_cordoned_node_takes_no_keys_stays_and_takes_them_again(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "abc", shop.service) as nodes:
        a, b, _c = nodes
        keys = {key: a.lookup(key).name for key in (f"k{n}" for n in range(100))}
        await b.cordon()
        await wait_rings(nodes, 2)
        assert b.serving_state.phase == Phase.CORDONED
        for key, owner in keys.items():
            assert a.lookup(key).name == b.lookup(key).name != "b"
            assert owner in {"b", a.lookup(key).name}, "no other key moves"
            assert await b.call(shop.where, key) == a.lookup(key).name
        assert a.members[1].status is Status.ALIVE
        assert await a.peer("b").call(shop.where) == "b"
        await b.update(tags={"a": "b"}, weight=1)
        assert b.serving_state.phase == Phase.CORDONED, "other things that it tells do not end it"
        await b.uncordon()
        await wait_rings(nodes, 3)
        assert {key: a.lookup(key).name for key in keys} == keys
        assert b.me.metadata.tags == {"a": "b"}


@simulated
async def test_a_cordon_ends_with_the_life_of_the_node(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with node_at(network, "a", shop.service) as a:
        async with node_at(network, "b", shop.service, join=["a"]) as b:
            await b.cordon()
        async with node_at(network, "b", shop.service, join=["a"]) as b:
            await wait_rings([a, b], 2)
            assert b.serving_state.phase == Phase.SERVING


@simulated
async def test_when_all_members_are_cordoned_none_takes_keys(
    network: SimulatedNetwork,
) -> None:
    shop = Shop()
    async with nodes_at(network, "ab", shop.service) as nodes:
        a, b = nodes
        for name in "ab":
            told = await a.peer(name).request({"ns": "swimring", "cmd": "cordon"})
            assert (told["name"], told["takes"]) == (name, "cordoned")
        await wait_rings(nodes, 0)
        with pytest.raises(Unreachable, match="takes keys"):
            b.lookup("k")
        assert await a.call(shop.where) in {"a", "b"}, "what needs no key is still answered"
        assert (await a.peer("b").request({"ns": "swimring", "cmd": "uncordon"}))["takes"] == "all"
        await wait_rings(nodes, 1)
        assert a.lookup("k").name == "b"


@simulated
async def test_a_drain_request_stops_new_keys_and_asks_the_program_to_leave(
    network: SimulatedNetwork,
) -> None:
    shop = Shop()
    async with node_at(network, "a", shop.service) as a, trio.open_nursery() as nursery:
        drained = trio.Event()

        async def run() -> None:
            async with node_at(network, "b", shop.service, join=["a"]) as b:
                b.hand_off.update(total=10, left=10)
                await b.wait_drain_asked()
                await trio.sleep(0.5)
                b.hand_off.update(total=10, left=4)
                await trio.sleep(0.5)
            drained.set()

        nursery.start_soon(run)
        await wait_rings([a], 2)
        async with a.peer("b").open(drain, None) as moving:
            heard = [item async for item in moving]
        await wait_rings([a], 1)
        with trio.fail_after(5):
            await drained.wait()
        assert heard == [{"total": 10, "left": 10}, {"total": 10, "left": 4}]
        assert a.members[1].status is Status.LEFT


@pytest.mark.slow
@simulated
async def test_a_drain_request_fails_if_the_program_does_not_wait_for_one(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", Shop().service) as a:
        with (
            trio.fail_after(61),
            pytest.raises(InvalidRequest, match=r"has not left.*wait_stop_asked"),
        ):
            async with a.peer("a").open(drain, None) as moving:
                _ = [item async for item in moving]


@pytest.mark.slow
@pytest.mark.parametrize(("wait", "lingers"), [("wait_drain_asked", 100), ("wait_draining", 50)])
@simulated
async def test_a_drain_request_waits_for_a_program_that_is_slow_to_leave(
    network: SimulatedNetwork, wait: str, lingers: float
) -> None:
    async def run(task_status: trio.TaskStatus[None]) -> None:
        async with node_at(network, "b", Shop().service, join=["a"]) as b:
            task_status.started()
            await getattr(b, wait)()
            await trio.sleep(lingers)

    async with node_at(network, "a") as a, trio.open_nursery() as nursery:
        await nursery.start(run)
        asked_at = trio.current_time()
        async with a.peer("b").open(drain, None) as moving:
            assert [item async for item in moving] == [{"total": 0, "left": 0}]
        assert trio.current_time() - asked_at >= lingers


@simulated
async def test_a_draining_node_cannot_be_uncordoned(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "ab", shop.service) as (a, b):
        await b.ask_to_drain()
        with pytest.raises(ConfigError, match="drains"):
            await b.uncordon()
        with pytest.raises(InvalidRequest, match="start it again"):
            await a.peer("b").request({"ns": "swimring", "cmd": "cordon"})
        await a.leave()
        with pytest.raises(NodeClosed):
            await a.cordon()


@simulated
async def test_of_concurrent_drain_and_uncordon_the_drain_wins(network: SimulatedNetwork) -> None:
    shop = Shop()

    async def uncordon(node: Node) -> None:
        with suppress(ConfigError):
            await node.uncordon()

    async with nodes_at(network, "abcdef", shop.service) as nodes:
        for node in nodes:
            await node.cordon()
        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(uncordon, node)
                nursery.start_soon(node.ask_to_drain)
        assert [node.serving_state.phase for node in nodes] == [Phase.DRAINING] * 6


@simulated
async def test_an_evicted_member_is_dead_to_all_within_two_seconds_although_it_answers_and_stops(
    network: SimulatedNetwork,
) -> None:
    """It was neither restarted nor unreachable: nothing but the word of an operator says so."""
    shop = Shop()
    async with nodes_at(network, "acde", shop.service) as nodes, trio.open_nursery() as nursery:
        ended: list[BaseException] = []
        stopped = trio.Event()

        async def run() -> None:
            try:
                await hold(node_at(network, "b", shop.service, join=["a"]))
            except Evicted as error:
                ended.append(error)
                stopped.set()

        nursery.start_soon(run)
        await wait_rings(nodes, 5)
        key = key_of(nodes[0], "b")
        began = trio.current_time()
        told = await nodes[0].peer("c").request({"ns": "swimring", "cmd": "evict", "name": "b"})
        assert (told["name"], told["status"]) == ("b", "alive")
        await wait_rings(nodes, 4)
        for node in nodes:
            # It leaves when it stops, so members that know this already list it as left.
            assert {member.name: member.status for member in node.members}["b"] in (Status.DEAD, Status.LEFT)
            assert await node.call(shop.where, key) != "b"
        assert trio.current_time() - began < 2
        with trio.fail_after(2):
            await stopped.wait()
        assert "start it again" in str(ended[0])
        async with node_at(network, "b", shop.service, join=["a"]) as b:
            await wait_rings([*nodes, b], 5)
        nursery.cancel_scope.cancel()


@simulated
async def test_only_another_member_that_is_here_can_be_evicted(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with nodes_at(network, "ab", shop.service) as (a, b):
        with pytest.raises(ConfigError, match="cannot evict itself"):
            await b.evict("b")
        with pytest.raises(Unreachable, match="nobody"):
            await b.evict("nobody")
        with pytest.raises(InvalidRequest, match="ask another one"):
            await a.peer("b").request({"ns": "swimring", "cmd": "evict", "name": "b"})
        assert len(a.members) == 2
