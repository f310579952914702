"""What recipes report about themselves in metrics, on the dashboard and in ``swimring top``."""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.recipes import Cache, Locks, Presence, Run, Schedule, Topics
from tests.support.simulation.simulated_nodes import nodes_at, simulated

if TYPE_CHECKING:
    from collections.abc import Sequence

    from swimring import Node
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


def total(nodes: Sequence[Node], service: str, gauge: str) -> float:
    return sum(node.statistics().gauges[service][gauge] for node in nodes)


@simulated
async def test_subscribers_of_topics_are_counted(network: SimulatedNetwork) -> None:
    news = Topics("news", str)
    async with nodes_at(network, "ab", news) as nodes:
        async with news.subscribe(nodes[0], "a"), news.subscribe(nodes[0], "a"), news.subscribe(nodes[1], "b/+"):
            assert [node.statistics().gauges["news"]["subscribers"] for node in nodes] == [2, 1]
        assert total(nodes, "news", "subscribers") == 0


@simulated
async def test_holders_of_locks_and_those_who_wait_are_counted(network: SimulatedNetwork) -> None:
    locks = Locks("locks", replicas=1)
    async with nodes_at(network, "ab", locks) as nodes, trio.open_nursery() as nursery:

        async def hold(name: str) -> None:
            async with locks.hold(nodes[0], name):
                await trio.sleep(10)

        for number in range(6):
            nursery.start_soon(hold, f"lock{number}")
            nursery.start_soon(hold, "lock0")
        await trio.sleep(1)
        assert (total(nodes, "locks", "holders"), total(nodes, "locks", "waiting")) == (6, 6)
        nursery.cancel_scope.cancel()
    await trio.sleep(1)


@simulated
async def test_loads_and_copies_of_a_cache_are_counted(network: SimulatedNetwork) -> None:
    async def load(key: str) -> str:
        await trio.sleep(1)
        return key

    pages = Cache("pages", str, load=load, fresh_for=60, near_for=5)
    async with nodes_at(network, "ab", pages) as nodes, trio.open_nursery() as nursery:
        for number in range(5):
            nursery.start_soon(pages.get, nodes[0], f"k{number}")
        await trio.sleep(0.5)
        assert total(nodes, "pages", "loads") == 5
        await trio.sleep(1)
        assert [total(nodes, "pages", gauge) for gauge in ("loads", "copies", "near_copies")] == [0, 5, 5]
        await trio.sleep(5)
        assert total(nodes, "pages", "near_copies") == 0


@simulated
async def test_jobs_and_those_that_run_are_counted(network: SimulatedNetwork) -> None:
    jobs = Schedule("jobs", replicas=1)

    async def work(_run: Run) -> None:
        await trio.sleep(10)

    for number in range(5):
        jobs.run(f"job{number}", every=86_400)(work)
    async with nodes_at(network, "ab", jobs) as nodes:
        await trio.sleep(5)  # the owners have planned them
        assert (total(nodes, "jobs", "jobs"), total(nodes, "jobs", "running")) == (5, 0)
        for name in ("job1", "job2"):
            await jobs.start(nodes[0], name)
        await trio.sleep(5)
        assert total(nodes, "jobs", "running") == 2


@simulated
async def test_people_who_are_present_and_those_who_watch_are_counted(network: SimulatedNetwork) -> None:
    room = Presence("room", str)
    async with nodes_at(network, "ab", room) as nodes:
        async with AsyncExitStack() as stack:
            for place, name in (("lobby", "ada"), ("lobby", "eve"), ("hall", "ada")):
                for node in nodes:
                    await stack.enter_async_context(room.join(node, place, name, name))
            await stack.enter_async_context(room.watch(nodes[0], "lobby"))
            assert (total(nodes, "room", "present"), total(nodes, "room", "watchers")) == (3, 1)
        assert (total(nodes, "room", "present"), total(nodes, "room", "watchers")) == (0, 0)
