"""Services that are added to a running node and removed from it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import ConfigError, NodeClosed, NodeView, NoSuchHandler, Reply, Request, Service
from tests.support.simulation.simulated_nodes import PORT, Shop, node_at, simulated

if TYPE_CHECKING:
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


@dataclass
class Count:
    """The state of a key."""

    number: int = 0


class Counter:
    """A service with state and a resource."""

    def __init__(self, name: str = "counter") -> None:
        self.service = service = Service(name)
        self.open = 0
        counts = service.own_keys(Count, replicas=1)

        @service.resource
        @asynccontextmanager
        async def disk(node: NodeView) -> AsyncIterator[str]:
            self.open += 1
            yield "disk"
            self.open -= 1

        self.disk = disk

        @service.on("add", idempotent=True)
        async def add(request: Request, *, nap: float = 0.0) -> tuple[int, str]:
            assert disk.of(request) == "disk"
            own = counts.of(request)
            own.state.number += 1
            await own.checkpoint()
            await trio.sleep(nap)
            return own.state.number, request.node.name

        @service.on("where", idempotent=True)
        async def where(request: Request, *, nap: float = 0.0) -> list[str]:
            await trio.sleep(nap)
            other = request.node.lookup("x")  # of this service
            assert disk.of(request) == "disk"
            return [request.node.name, other.name]

        self.add, self.where = add, where


@simulated
async def test_an_added_service_answers_and_takes_keys_and_a_removed_one_hands_them_off(
    network: SimulatedNetwork,
) -> None:
    counter, shop = Counter(), Shop()
    keys = [f"k{number}" for number in range(30)]
    async with (
        node_at(network, "a", shop.service, counter.service) as a,
        node_at(network, "b", shop.service, join=[f"a:{PORT}"]) as b,
    ):
        await b.wait_ring("shop", nodes=2)
        assert {(await b.call(counter.add, key)) for key in keys} == {(1, "a")}

        await b.add_service(counter.service)
        await a.wait_ring("counter", nodes=2)
        answers = [await a.call(counter.add, key) for key in keys]
        assert {number for number, _ in answers} == {2}
        assert {name for _, name in answers} == {"a", "b"}
        assert counter.open == 2

        await a.remove_service("counter")
        assert counter.open == 1
        assert {(await a.call(counter.add, key)) for key in keys} == {(3, "b")}
        assert a.ownership_statistics().copies == 0

        await b.remove_service(counter.service)  # no member takes the keys: they wait for its return
        with pytest.raises(NoSuchHandler):
            await a.call(counter.add, "k1")
        await b.add_service(counter.service)
        await a.wait_ring("counter", nodes=1)
        assert {(await a.call(counter.add, key)) for key in keys} == {(4, "b")}
        assert await a.call(shop.where, "k") in {"a", "b"}
    assert counter.open == 0


@simulated
async def test_no_call_fails_while_a_service_is_added_and_removed_under_load(network: SimulatedNetwork) -> None:
    counter = Counter()
    counts = dict.fromkeys([f"k{number}" for number in range(12)], 0)
    async with (
        node_at(network, "a", counter.service) as a,
        node_at(network, "b", counter.service, join=[f"a:{PORT}"]) as b,
        node_at(network, "c", cluster="test", join=[f"a:{PORT}"]) as client,
    ):
        await client.wait_ring("counter", nodes=2)
        async with trio.open_nursery() as nursery:

            async def load(key: str) -> None:
                while True:
                    number, _ = await client.call(counter.add, key, nap=0.05)
                    counts[key] += 1
                    assert number == counts[key]
                    assert await client.call(counter.where, None)

            for key in counts:
                nursery.start_soon(load, key)
            for node in (a, b, a):
                await trio.sleep(1)
                await node.remove_service(counter.service)
                await trio.sleep(1)
                await node.add_service(counter.service)
            nursery.cancel_scope.cancel()
        assert min(counts.values()) > 20


@simulated
async def test_no_cast_is_lost_before_the_other_members_know_of_a_removal(network: SimulatedNetwork) -> None:
    service, seen = Service("log"), []

    @service.on("note")
    async def note(request: Request, number: int) -> None:
        seen.append(number)

    async with (
        node_at(network, "a", service) as a,
        node_at(network, "b", service, join=[f"a:{PORT}"]),
        node_at(network, "c", cluster="test", join=[f"a:{PORT}"]) as client,
        trio.open_nursery() as nursery,
    ):
        await client.wait_ring("log", nodes=2)
        nursery.start_soon(a.remove_service, "log")
        for number in range(300):
            await client.cast(note.message((number,)))
            await trio.sleep(0.01)
        await trio.sleep(1)
        assert sorted(seen) == list(range(300))


@simulated
async def test_calls_that_do_not_end_in_time_are_cancelled_before_their_resources_close(
    network: SimulatedNetwork,
) -> None:
    counter = Counter()
    async with node_at(network, "a", Shop().service, counter.service, drain_within=3) as a:
        async with trio.open_nursery() as nursery:

            async def call() -> None:
                with pytest.raises(NoSuchHandler) as caught:  # it was repeated, and no other node offers the service
                    await a.call(counter.where, None, nap=1000)
                assert caught.value.maybe_executed

            nursery.start_soon(call)
            await trio.sleep(0.1)
            began = trio.current_time()
            await a.remove_service("counter")
            assert 3 <= trio.current_time() - began < 10


@simulated
async def test_an_idempotent_call_goes_on_elsewhere_when_its_service_is_removed(network: SimulatedNetwork) -> None:
    counter = Counter()
    async with (
        node_at(network, "a", counter.service, drain_within=1) as a,
        node_at(network, "b", counter.service, join=[f"a:{PORT}"]) as b,
        node_at(network, "c", cluster="test", join=[f"a:{PORT}"]) as client,
    ):
        await client.wait_ring("counter", nodes=2)
        answers = []

        async def call() -> None:
            answers.append(await client.call(counter.where, None, nap=5))

        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(call)
            await trio.sleep(0.5)
            await a.remove_service("counter")
        assert [name for name, _ in answers] == [b.name] * 4


@simulated
async def test_streams_of_answers_end_before_the_resources_close(network: SimulatedNetwork) -> None:
    counter = Counter()

    @counter.service.on("export")
    async def export(request: Request) -> Reply[None]:
        async def rows() -> AsyncIterator[bytes]:
            for _ in range(8):
                await trio.sleep(0.5)
                assert counter.disk.of(request) == "disk"
                yield b"row"

        return Reply(None, {"rows": rows()})

    async with node_at(network, "a", counter.service, drain_within=100) as a, trio.open_nursery() as nursery:
        async with a.open(export, None) as call:
            reply = await call.result()
            nursery.start_soon(a.remove_service, "counter")
            read = b"".join([chunk async for chunk in reply.streams["rows"]])
    assert read == b"row" * 8


@simulated
async def test_a_removal_ends_with_its_node(network: SimulatedNetwork) -> None:
    counter = Counter()
    async with trio.open_nursery() as nursery:
        async with node_at(network, "a", counter.service, drain_within=5) as a, trio.open_nursery() as calls:
            calls.start_soon(a.cast, counter.where.message((), {"nap": 1000}))
            await trio.sleep(1)
            nursery.start_soon(a.remove_service, "counter")
            await trio.sleep(3)
            a.hurry()
        began = trio.current_time()
    assert trio.current_time() - began < 10


@simulated
async def test_a_service_that_cannot_be_added_changes_nothing(network: SimulatedNetwork) -> None:
    counter, broken = Counter(), Service("broken")

    @broken.resource
    @asynccontextmanager
    async def never(node: NodeView) -> AsyncIterator[None]:
        raise OSError("no route")
        yield

    async with node_at(network, "a", counter.service, tags={"text": "x" * 380}) as a:
        with pytest.raises(ConfigError, match="each name once"):
            await a.add_service(Service("counter"))
        with pytest.raises(OSError, match="no route"):
            await a.add_service(broken)
        with pytest.raises(ConfigError, match="at most 512 bytes"):
            await a.add_service(Service("s" * 128))
        with pytest.raises(ConfigError, match="one that this node offers: counter"):
            await a.remove_service("shop")
        assert a.me.metadata.services == ("counter",)
        assert await a.call(counter.add, "k") == (1, "a")
    with pytest.raises(NodeClosed):
        await a.add_service(Service("late"))


@simulated
async def test_a_second_service_never_changes_what_code_of_the_first_means(network: SimulatedNetwork) -> None:
    counter, plugin = Counter(), Counter("plugin")
    async with node_at(network, "a", counter.service) as a:
        assert a.owns("k")
        await a.add_service(plugin.service)
        assert a.owns("k")  # still the ring of the service that this node was opened with
        assert await a.request({"cmd": "add", "key": "k"}) == [1, "a"]
        assert await a.call(plugin.where, None) == ["a", "a"]
        assert await a.call(plugin.add, "k") == (1, "a")
        await a.remove_service("plugin")
        assert await a.request({"cmd": "add", "key": "k"}) == [2, "a"]
