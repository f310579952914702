"""A listing has each key that exists all the time exactly once, while keys move between its pages and its answers."""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import InvalidRequest
from swimring.ownership.queries import key_listing
from swimring.service import Request, Service
from swimring.state import KeyIndex
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK
from tests.support.suite.planted_bugs import seeds_from

if TYPE_CHECKING:
    import random

    from swimring.identity import Key
    from swimring.testing import SimCluster, SimNode

KEYS = [f"user:{number}" for number in range(40)]


class Links:
    """A service whose handler keeps a state."""

    def __init__(self, *, replicas: int) -> None:
        self.service = Service("links")
        self.links = self.service.own_keys(int, replicas=replicas)

        @self.service.on("save", once=False)
        async def save(request: Request) -> None:
            own = self.links.of(request)
            own.state += 1
            await own.checkpoint()

        self.save = save


def test_a_listing_has_each_committed_key_once(seed: int) -> None:
    async def scenario() -> None:
        app = Links(replicas=1)
        async with open_sim_cluster() as cluster:
            await cluster.start(3, app.service)
            await cluster.settled()
            node = cluster.running[0].node
            for key in KEYS:
                await node.call(app.save, key)
            listed = [key async for key in node.keys(app.links, prefix="user:")]
            assert Counter(listed) == Counter(KEYS)

    run_simulation(scenario, seed=seed)


async def move_keys(nodes: list[SimNode], rng: random.Random) -> None:
    """Move keys all the time."""
    while True:
        await rng.choice(nodes).node.update(weight=rng.randint(1, 6))
        await trio.sleep(rng.uniform(0.1, 1.0))


async def delay_answers(cluster: SimCluster, nodes: list[SimNode], asker: SimNode, rng: random.Random) -> None:
    """Cut the node that lists the keys off from one other node at a time."""
    while True:
        with cluster.partition([asker], [rng.choice(nodes)]):
            await trio.sleep(rng.uniform(0.1, 0.8))
        await trio.sleep(rng.uniform(0.0, 0.2))


async def count_listed(replicas: int) -> list[Counter[Key]]:
    """List the lasting keys twice while they move; return how often each one came."""
    app = Links(replicas=replicas)
    async with open_sim_cluster() as cluster:
        nodes = list(await cluster.start(3, app.service, profile=QUICK))
        (asker,) = await cluster.start(1, app.service, weight=0, profile=QUICK)
        await cluster.settled()
        for key in KEYS:
            await asker.node.call(app.save, key)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(move_keys, nodes, dice("moves", current_seed()))
            nursery.start_soon(delay_answers, cluster, nodes, asker, dice("delays", current_seed()))
            listings = [[key async for key in asker.node.keys(app.links, prefix="user:")] for _ in range(2)]
            nursery.cancel_scope.cancel()
    return [Counter(listed) for listed in listings]


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a listing of 40 keys take several pages."""
    monkeypatch.setattr(key_listing, "MAX_KEYS", 10)
    monkeypatch.setattr(key_listing, "_MIN_KEYS", 10)


@pytest.mark.quick
@pytest.mark.invariant
@pytest.mark.usefixtures("small_pages")
def test_a_listing_has_each_lasting_key_once_while_keys_move(seed: int) -> None:
    assert run_simulation(count_listed, seed % 2, seed=seed) == [Counter(KEYS)] * 2


@pytest.mark.slow
@pytest.mark.usefixtures("small_pages")
def test_a_listing_without_the_dropped_keys_is_found_to_miss_some(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(KeyIndex, "dropped_since", lambda _self, _mark: {})
    assert any(run_simulation(count_listed, 0, seed=seed) != [Counter(KEYS)] * 2 for seed in seeds_from(3))


@pytest.mark.costly
def test_a_listing_has_the_keys_of_nodes_that_have_just_withdrawn_the_service(seed: int) -> None:
    async def scenario() -> None:
        app = Links(replicas=0)
        rng = dice("withdrawals", current_seed())
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(3, app.service)
            (asker,) = await cluster.start(1, app.service, weight=0)
            await cluster.settled()
            for key in KEYS:
                await asker.node.call(app.save, key)
            with cluster.latency(0.02, 0.5):
                for one in nodes * 3:
                    await one.node._wiring.offered_services.withdraw("links", unwell=rng.random() < 0.5)
                    await trio.sleep(rng.uniform(0, 0.6))
                    assert {key async for key in asker.node.keys(app.links)} == set(KEYS)
                    await one.node._wiring.offered_services.offer("links")
                    await trio.sleep(2)

    run_simulation(scenario, seed=seed)


def test_a_listing_begins_its_page_again_when_a_node_leaves_or_joins(seed: int) -> None:
    async def scenario() -> None:
        app = Links(replicas=1)
        async with open_sim_cluster() as cluster:
            leaving, *_ = await cluster.start(3, app.service)
            (asker,) = await cluster.start(1, app.service, weight=0)
            await cluster.settled()
            for key in KEYS:
                await asker.node.call(app.save, key)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(leaving.drain)
                nursery.start_soon(cluster.start, 1, app.service)
                for _ in range(20):
                    listed = [key async for key in asker.node.keys("links")]
                    assert Counter(listed) == Counter(KEYS)
                    await trio.sleep(dice("pause", current_seed(), len(listed)).uniform(0, 0.3))

    run_simulation(scenario, seed=seed)


def test_a_key_is_listed_from_its_first_checkpoint_on(seed: int) -> None:
    async def scenario() -> None:
        app = Links(replicas=0)
        pages = app.service.own_keys(str, keys=re.compile("^/"), replicas=0)

        @app.service.on("look", idempotent=True)
        async def look(request: Request) -> None:
            assert request.own is not None

        @app.service.on("list", idempotent=True)
        async def list_pages(request: Request) -> list[str]:
            return [str(key) async for key in request.node.keys(pages)]

        async with open_sim_cluster() as cluster:
            (node,) = await cluster.start(1, app.service)
            await node.node.call(look, "read")
            await node.node.call(app.save, "kept")
            await node.node.call(app.save, b"\xff")
            assert {key async for key in node.node.keys(app.links)} == {"kept", b"\xff"}
            assert [key async for key in node.node.keys(app.service, prefix=b"\xff")] == [b"\xff"]
            assert await node.node.call(list_pages) == []
            with pytest.raises(InvalidRequest, match="no member offers service 'lnks'"):
                await anext(aiter(node.node.keys("lnks")))

    run_simulation(scenario, seed=seed)
