"""Calls whose handler ends its process: they cost two nodes, not all, and no other call fails for it."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator

import pytest
import trio

from swimring import ConnectionLost, NodesLost, Request, Service, recipes
from swimring.mux import CallHeader, encode_fields
from swimring.testing import SimNode, run_simulation
from tests.support.calls.direct_client import outsider_at
from tests.support.simulation.settled_cluster import settled_cluster


@pytest.mark.costly
@pytest.mark.parametrize("key", ["k", None])
def test_a_call_that_ends_its_process_reaches_two_nodes(
    seed: int, key: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    app, by_name, reached = Service("s"), dict[str, SimNode](), list[str]()

    @app.on("resize", idempotent=True)
    async def resize(request: Request) -> None:
        reached.append(request.node.name)
        by_name[request.node.name].crash()
        await trio.sleep_forever()

    async def scenario() -> None:
        async with settled_cluster(5, app) as (cluster, nodes):
            by_name.update({node.name: node for node in nodes})
            (caller,) = await cluster.start(1)
            with pytest.raises(ConnectionLost) as caught:
                await caller.node.call(resize, key)
            assert type(caught.value) is NodesLost
            assert caught.value.maybe_executed
            assert caught.value.key == key
            assert len(reached) == 2
            assert all(name in caught.value.reason for name in reached)

    with caplog.at_level(logging.ERROR, "swimring.calls"):
        run_simulation(scenario, seed=seed)
    assert [record.event for record in caplog.records if record.name == "swimring.calls"] == ["call.deadly"]


def test_a_followed_handler_that_ends_its_process_reaches_two_nodes(seed: int) -> None:
    app, by_name, reached = Service("s"), dict[str, SimNode](), list[str]()

    @app.on("live", idempotent=True)
    async def live(request: Request) -> AsyncIterator[int]:
        reached.append(request.node.name)
        yield 1
        by_name[request.node.name].crash()
        await trio.sleep_forever()

    async def scenario() -> None:
        async with settled_cluster(5, app) as (cluster, nodes):
            by_name.update({node.name: node for node in nodes})
            (caller,) = await cluster.start(1)
            with pytest.raises(NodesLost) as caught:
                async with caller.node.follow(live, "k") as items:
                    async for _ in items:
                        pass
            assert caught.value.key == "k"
            assert len(reached) == 2

    run_simulation(scenario, seed=seed)


async def test_a_subscription_outlasts_quick_crashes_unless_its_opening_ends_the_nodes(cluster):
    news = recipes.Topics("news", str)
    reached = []
    is_deadly = False

    async def watch_openings(request, call_next):
        if request.message["cmd"] == "listen":
            reached.append(next(one for one in cluster.running if one.name == request.node.name))
            if is_deadly:
                reached[-1].crash()
                await trio.sleep_forever()
        return await call_next(request)

    await cluster.start(7, news, middleware=[watch_openings])
    (caller,) = await cluster.start(1)
    await cluster.settled()
    async with news.subscribe(caller.node, "tea") as messages:
        for text in "abc":
            reached[-1].crash()
            await news.publish(caller.node, "tea", text)
            assert (await anext(messages)).payload == text
        await trio.sleep(5)
        is_deadly = True
        reached[-1].crash()
        reached.clear()
        with pytest.raises(NodesLost):
            await anext(messages)
        assert len(reached) == 2


def test_a_handler_that_repeats_a_deadly_call_costs_no_third_node(seed: int) -> None:
    app, by_name, reached = Service("s"), dict[str, SimNode](), list[str]()

    @app.on("resize", idempotent=True)
    async def resize(request: Request) -> None:
        reached.append(request.node.name)
        by_name[request.node.name].crash()
        await trio.sleep_forever()

    front = Service("front")

    @front.on("show", idempotent=True)
    async def show(request: Request) -> None:
        await request.node.call(resize, "picture")

    async def scenario() -> None:
        async with settled_cluster(5, app) as (cluster, nodes):
            by_name.update({node.name: node for node in nodes})
            await cluster.start(3, front)
            (caller,) = await cluster.start(1)
            await cluster.settled()
            with pytest.raises(NodesLost):
                await caller.node.call(show, "page")
            assert len(reached) == 2

    run_simulation(scenario, seed=seed)


def test_a_node_that_hands_a_call_on_names_the_owner_that_died(seed: int) -> None:
    app, by_name = Service("s"), dict[str, SimNode]()

    @app.on("resize", idempotent=True)
    async def resize(request: Request) -> None:
        by_name[request.node.name].crash()
        await trio.sleep_forever()

    async def scenario() -> None:
        async with settled_cluster(3, app) as (cluster, nodes):
            by_name.update({node.name: node for node in nodes})
            owner = cluster.owner_of("k")
            generation = owner.node.me.generation
            entry = next(node.name for node in nodes if node is not owner)
            async with outsider_at(cluster.network, entry) as outsider:
                header = CallHeader(ns="s", cmd="resize", key="k", idempotent=True)
                with pytest.raises(ConnectionLost) as caught:
                    await outsider.ask(header, encode_fields({}))
                assert caught.value.lost_node == (owner.name, generation, True)

    run_simulation(scenario, seed=seed)


def test_two_lost_machines_fail_no_idempotent_call(seed: int) -> None:
    app = Service("s")

    @app.on("read", idempotent=True)
    async def read(request: Request) -> str:
        await trio.sleep(1)
        return request.node.name

    async def scenario() -> None:
        async with settled_cluster(5, app) as (cluster, nodes):
            (caller,) = await cluster.start(1)
            async with trio.open_nursery() as calls:
                for number in range(50):
                    calls.start_soon(caller.node.call, read, f"k{number}")
                await trio.sleep(0.5)
                nodes[0].freeze()
                nodes[1].freeze()

    run_simulation(scenario, seed=seed)


@pytest.mark.costly
@pytest.mark.parametrize("fates", [("crash", "pause"), ("pause", "crash"), ("pause", "pause")], ids="-".join)
def test_a_node_that_pauses_under_a_call_does_not_count_as_lost(seed: int, fates: tuple[str, str]) -> None:
    app, by_name, waiting = Service("s"), dict[str, SimNode](), list(fates)

    @app.on("read", idempotent=True)
    async def read(request: Request) -> str:
        if waiting:
            getattr(by_name[request.node.name], waiting.pop(0))()
            await trio.sleep_forever()
        return "answered"

    async def scenario() -> None:
        async with settled_cluster(5, app) as (cluster, nodes):
            by_name.update({node.name: node for node in nodes})
            (caller,) = await cluster.start(1)
            assert await caller.node.call(read, "k") == "answered"

    run_simulation(scenario, seed=seed)
