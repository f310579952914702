"""Resources of services: when they open and close, which code can use them, and what happens if they fail."""

from __future__ import annotations

import logging
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
import trio

from swimring import ConfigError, NodeClosed, NodeView, Request, Service, Unreachable
from swimring.identity import Address
from swimring.testing import open_sim_cluster
from tests.support.simulation.simulated_nodes import PORT, in_virtual_time, node_at, simulated

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


class Shop:
    """A service with two resources, and a diary of what happened to them."""

    def __init__(self, *, slow: float = 0.0) -> None:
        self.diary: list[str] = []
        self.service = service = Service("shop")
        self.pool = pool = service.resource(self.opener("pool", slow=slow))

        @service.resource
        @asynccontextmanager
        async def stock(node: NodeView) -> AsyncIterator[dict[str, Any]]:
            async with self.opener("stock")(node):
                yield {"tea": 3, "pool": pool.of(node)}

        self.stock = stock

        @service.on("count")
        async def count(request: Request, item: str, *, nap: float = 0.0) -> int:
            await trio.sleep(nap)
            self.diary.append("handler ends")
            return stock.of(request)[item]

        self.count = count

    def opener(
        self, name: str, *, slow: float = 0.0, fail: bool = False
    ) -> Callable[[NodeView], AbstractAsyncContextManager[str]]:
        @asynccontextmanager
        async def opened(node: NodeView) -> AsyncIterator[str]:
            await trio.sleep(slow)
            if fail:
                raise OSError("no route to the database")
            self.diary.append(f"open {name}")
            try:
                yield name
            finally:
                self.diary.append(f"close {name}")

        opened.__name__ = name
        return opened


@simulated
async def test_resources_open_in_order_before_the_node_and_close_after_its_handlers(network: SimulatedNetwork) -> None:
    shop = Shop()
    async with node_at(network, "a", shop.service) as node:
        assert shop.diary == ["open pool", "open stock"]
        assert shop.stock.of(node)["pool"] == "pool"
        assert await node.call(shop.count, "k", "tea") == 3
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.call, shop.count, "k", "tea")
            await trio.sleep(0.1)
    assert shop.diary == ["open pool", "open stock", "handler ends", "handler ends", "close stock", "close pool"]


@simulated
async def test_a_call_in_flight_keeps_its_resources_while_the_node_leaves(network: SimulatedNetwork) -> None:
    shop = Shop()
    answers = []
    async with node_at(network, "b", cluster="test", join=[f"a:{PORT}"]) as caller:
        async with trio.open_nursery() as nursery:
            async with node_at(network, "a", shop.service):
                await caller.wait_ring("shop", nodes=1)

                async def call() -> None:
                    answers.append(await caller.call(shop.count, "k", "tea", nap=1))

                nursery.start_soon(call)
                await trio.sleep(0.5)
    assert answers == [3]
    assert shop.diary[2:] == ["handler ends", "close stock", "close pool"]


@simulated
async def test_the_node_refuses_connections_until_its_resources_are_open(network: SimulatedNetwork) -> None:
    shop = Shop(slow=5)
    async with trio.open_nursery() as nursery:

        async def run() -> None:
            async with node_at(network, "a", shop.service):
                await trio.sleep(5)

        nursery.start_soon(run)
        await trio.sleep(4)
        with pytest.raises(ConnectionRefusedError):
            await network.at("b").connect(Address("a", PORT))
        await trio.sleep(2)
        await trio.aclose_forcefully(await network.at("b").connect(Address("a", PORT)))


@simulated
async def test_a_resource_that_does_not_open_names_itself_and_closes_the_earlier_ones(
    network: SimulatedNetwork,
) -> None:
    shop = Shop()
    broken = shop.stock.opened_by(shop.opener("stock", fail=True))
    with pytest.raises(OSError, match="no route") as caught:
        async with node_at(network, "a", shop.service, resources=[broken]):
            raise AssertionError("this never runs")
    assert caught.value.__notes__ == ["while opening stock of shop"]
    assert shop.diary == ["open pool", "close pool"]


@pytest.mark.parametrize("error", [ValueError, SystemExit])
@simulated
async def test_a_resource_that_crashes_ends_the_node_in_good_order(
    network: SimulatedNetwork, error: type[BaseException]
) -> None:
    shop = Shop()

    @shop.service.resource
    @asynccontextmanager
    async def feed(node: NodeView) -> AsyncIterator[None]:
        async def follow() -> None:
            await trio.sleep(3)
            raise error("the feed broke")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow)
            yield
            nursery.cancel_scope.cancel()

    states = shop.service.own_keys(int, replicas=0)

    @shop.service.on("add", once=False)
    async def add(request: Request) -> int:
        states.of(request).state += 1
        return states.of(request).state

    async with node_at(network, "b", Service("other")) as other:
        with pytest.raises(error, match="the feed broke") as caught:
            async with node_at(network, "a", shop.service, join=[f"b:{PORT}"]) as node:
                await other.wait_ring("shop", nodes=1)
                assert {await node.call(add, f"k{number}") for number in range(20)} == {1}
                await other.add_service(Shop().service)  # it takes a part of the keys, and later the rest
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(other.call, shop.count, None, "tea")
                    await trio.sleep(60)
        assert "while using feed of shop" in caught.value.__notes__
        assert [member.status.name for member in other.members if member.name == "a"] == ["LEFT"]


@simulated
async def test_a_task_of_a_resource_waits_until_its_node_can_make_calls(network: SimulatedNetwork) -> None:
    shop, answers = Shop(), []

    @shop.service.resource
    @asynccontextmanager
    async def feed(node: NodeView) -> AsyncIterator[None]:
        async def ask() -> None:
            async with node.events() as events:
                answers.append(await node.call(shop.count, None, "tea"))
                answers.append(await anext(events))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            yield
            nursery.cancel_scope.cancel()

    async with node_at(network, "a", shop.service):
        await trio.sleep(1)
        assert len(answers) == 1
        async with node_at(network, "b", join=[f"a:{PORT}"]):
            await trio.sleep(5)
            assert len(answers) == 2


@simulated
async def test_a_resource_that_ends_by_itself_is_a_crash(network: SimulatedNetwork) -> None:
    service = Service("shop")

    @service.resource
    @asynccontextmanager
    async def feed(node: NodeView) -> AsyncIterator[None]:
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = trio.current_time() + 3
            yield

    with pytest.raises(RuntimeError, match="feed of shop ended by itself"):
        async with node_at(network, "a", service):
            await trio.sleep(60)


@simulated
async def test_a_start_ends_when_it_is_cancelled_although_an_opener_cannot_be(network: SimulatedNetwork) -> None:
    service, closed = Service("shop"), []

    @service.resource
    @asynccontextmanager
    async def driver(node: NodeView) -> AsyncIterator[None]:
        with trio.CancelScope(shield=True):
            await trio.sleep(5)  # such as `trio.to_thread.run_sync(connect)`
        try:
            yield
        finally:
            closed.append(trio.current_time())

    with trio.move_on_after(2):
        async with node_at(network, "a", service):
            raise AssertionError("this never runs")
    assert closed == [trio.current_time()]


@simulated
async def test_a_node_leaves_although_a_resource_of_a_new_service_is_still_being_opened(
    network: SimulatedNetwork,
) -> None:
    shop, slow = Shop(), Shop(slow=10_000)
    async with trio.open_nursery() as nursery:
        async with node_at(network, "a", Service("other")) as node:

            async def add() -> None:
                with pytest.raises(NodeClosed, match="pool of shop opens"):
                    await node.add_service(slow.service)

            nursery.start_soon(add)
            await trio.sleep(1)
            left = trio.current_time()
    assert trio.current_time() - left < 10
    assert shop.diary == []


@simulated
async def test_code_of_a_resource_means_its_own_service(network: SimulatedNetwork) -> None:
    first, second = Service("first"), Service("second")
    found = []

    @second.on("who")
    async def who(request: Request) -> str:
        return "second"

    @second.resource
    @asynccontextmanager
    async def asks(node: NodeView) -> AsyncIterator[None]:
        async def ask() -> None:
            await trio.sleep(1)
            found.append(await node.request({"cmd": "who"}))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            yield

    async with node_at(network, "a", first, second):
        await trio.sleep(2)
    assert found == ["second"]


@simulated
async def test_a_resource_that_does_not_close_costs_the_bound_and_no_more(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop()

    @shop.service.resource
    @asynccontextmanager
    async def sticky(node: NodeView) -> AsyncIterator[None]:
        try:
            yield
        finally:
            with trio.CancelScope(shield=False):
                await trio.sleep_forever()

    @shop.service.resource
    @asynccontextmanager
    async def broken(node: NodeView) -> AsyncIterator[None]:
        yield
        raise OSError("broken pipe")

    with caplog.at_level(logging.WARNING, "swimring.node"):
        async with node_at(network, "a", shop.service, drain_within=2):
            left = trio.current_time()
    assert trio.current_time() - left < 10
    assert [record.getMessage() for record in caplog.records[1:]] == [
        "closing broken of shop failed",
        "sticky of shop did not close within 2 s",
    ]
    assert shop.diary[-2:] == ["close stock", "close pool"]


@simulated
async def test_the_log_names_a_resource_that_opens_slowly(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop(slow=11)
    with caplog.at_level(logging.WARNING, "swimring.node"):
        async with node_at(network, "a", shop.service):
            pass
    assert [record.getMessage() for record in caplog.records[1:]] == ["pool of shop is not open after 10 s"]


@simulated
async def test_a_task_that_calls_too_early_is_told_that_its_node_has_not_joined(network: SimulatedNetwork) -> None:
    service = Service("early")
    refusals, answered = set(), trio.Event()

    @service.on("ping")
    async def ping(request: Request) -> None:
        answered.set()

    async def keep_calling(node: NodeView) -> None:
        while not answered.is_set():
            try:
                await node.call(ping)
            except NodeClosed as error:
                refusals.add(str(error))
                await trio.sleep(0.0001)

    @service.resource
    @asynccontextmanager
    async def caller(node: NodeView) -> AsyncIterator[None]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_calling, node)
            yield

    async with node_at(network, "a"), node_at(network, "b", service):
        await answered.wait()
    assert "b has not joined cluster test" in refusals
    assert all("has not joined" in text for text in refusals)


@simulated
async def test_an_opener_uses_earlier_resources_only_and_makes_no_calls(network: SimulatedNetwork) -> None:
    service = Service("early")
    kept = []

    @service.resource
    @asynccontextmanager
    async def first(node: NodeView) -> AsyncIterator[str]:
        kept.append(node)
        assert node.name == "a"
        with pytest.raises(NodeClosed, match="'members' at this moment: it has not joined"):
            _ = node.members
        with pytest.raises(ConfigError, match="first of early: found <Resource second of early>; its opener"):
            second.of(node)
        yield "first"

    @service.resource
    @asynccontextmanager
    async def second(node: NodeView) -> AsyncIterator[str]:
        yield first.of(node)

    async with node_at(network, "a", service) as node:
        assert second.of(node) == "first"
        assert [member.name for member in kept[0].members] == ["a"]  # a task of the resource can use it later
        assert first.find(node) == "first"


@simulated
async def test_a_resource_of_two_services_opens_once(network: SimulatedNetwork) -> None:
    shop, reports = Shop(), Service("reports")
    assert reports.resource(shop.pool) is shop.pool
    async with node_at(network, "a", reports, shop.service):
        assert shop.diary == ["open pool", "open stock"]
    assert shop.diary[2:] == ["close stock", "close pool"]


@in_virtual_time
async def test_every_node_and_every_life_has_resources_of_its_own_and_a_killed_one_closes_none() -> None:
    shop = Shop()
    fake = shop.stock.opened_by(shop.opener("fake"))
    async with open_sim_cluster(seed=1) as cluster:
        first, second = await cluster.start(2, shop.service, resources=[fake])
        assert shop.stock.of(first.node) == "fake"
        assert shop.pool.of(second.node) == "pool"
        shop.diary.clear()
        first.crash()
        await first.restart()
        assert shop.diary == ["open pool", "open fake"]


def test_a_unit_test_gives_its_node_the_resources() -> None:
    shop = Shop()
    node: Any = SimpleNamespace(name="n", resources={shop.stock: {"tea": 1}})
    assert shop.stock.of(Request(node=node)) == {"tea": 1}
    with pytest.raises(ConfigError, match=r"pool of shop: found .not open on n.; .*app\.resource\(pool\)"):
        shop.pool.of(node)
    assert shop.pool.find(object()) is None


def test_an_opener_returns_a_context_manager() -> None:
    service = Service("s")

    async def forgotten(node: NodeView) -> AsyncIterator[int]:
        yield 1

    with pytest.raises(ConfigError, match=r"resource forgotten of s: found .an async generator.; write @asynccontext"):
        service.resource(forgotten)  # type: ignore[arg-type]


@simulated
async def test_a_service_that_is_not_offered_yet_is_not_reachable(network: SimulatedNetwork) -> None:
    shop = Shop(slow=30)
    async with node_at(network, "b", Service("other")) as other, trio.open_nursery() as nursery:

        async def run() -> None:
            async with node_at(network, "a", shop.service, join=[f"b:{PORT}"]):
                await trio.sleep(60)

        nursery.start_soon(run)
        await trio.sleep(20)
        with pytest.raises(Unreachable), trio.fail_after(1):
            await other.peer("a").request({"ns": "shop", "cmd": "count"})
        nursery.cancel_scope.cancel()
