"""Where copies are after nodes joined and left, and how keys open and close."""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.errors import HandlerFailed, Overloaded
from swimring.ownership.activation import key_call
from swimring.service import Request, Service
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK
from tests.support.state.counter_cluster import Counters, grown

if TYPE_CHECKING:
    from swimring.testing import SimCluster

pytestmark = pytest.mark.costly

KEYS = [f"k{number}" for number in range(40)]


async def repaired(cluster: SimCluster) -> None:
    """Wait until no copy is missing on any node."""
    await grown(cluster)
    for one in cluster.running:
        assert one.node.ownership_statistics().keys_left == 0


def misplaced(cluster: SimCluster, replicas: int) -> list[str]:
    """Return the keys whose copies differ, or are not exactly where the ring wants them."""
    held: dict[bytes, set[str]] = {}
    versions: dict[bytes, set[object]] = {}
    for one in cluster.running:
        for copy in one.node.ownership.store:
            held.setdefault(copy.state_key[1], set()).add(one.name)
            versions.setdefault(copy.state_key[1], set()).add(copy.version)
    ring = cluster.running[0].node.ring("counter")
    return [
        f"{key!r} is on {sorted(names)}, not {ring.owners(key, replicas + 1)}; {len(versions[key])} versions"
        for key, names in held.items()
        if names != set(ring.owners(key, replicas + 1)) or len(versions[key]) > 1
    ]


@pytest.mark.quick
@pytest.mark.invariant
def test_copies_are_where_the_ring_wants_them_after_nodes_joined_and_left(seed: int) -> None:
    replicas = 2 * (seed % 2)

    async def scenario() -> None:
        counters = Counters(replicas=replicas)
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(4, counters.service, profile=QUICK)
            await cluster.settled()
            for key in KEYS:
                await counters.add_one(cluster, key)
            await cluster.start(1, counters.service, profile=QUICK)
            await repaired(cluster)
            assert misplaced(cluster, replicas) == []
            await nodes[1].drain()
            await repaired(cluster)
            assert misplaced(cluster, replicas) == []
            if replicas:
                dice("killed", current_seed()).choice(cluster.running).crash()
                await repaired(cluster)
                assert misplaced(cluster, replicas) == []
            assert await counters.wrong(cluster, exact=True) == []

    run_simulation(scenario, seed=seed)


def copies_sent(cluster: SimCluster) -> int:
    return sum(one.node.ownership_statistics().copies_sent for one in cluster.running)


def test_no_copy_is_replaced_during_the_hold_of_a_restarting_node(seed: int) -> None:
    async def scenario() -> None:
        counters = Counters(replicas=1, idle=1.0)
        async with open_sim_cluster() as cluster:
            await cluster.start(4, counters.service, restart_hold=30)
            await grown(cluster)
            for key in KEYS:
                await counters.add_one(cluster, key)
            await grown(cluster)
            away = dice("away", current_seed()).choice(cluster.running)
            away.crash()
            await cluster.settled()
            sent = copies_sent(cluster)
            await trio.sleep(20)
            assert copies_sent(cluster) == sent
            await trio.sleep(30)
            assert copies_sent(cluster) > sent
            await repaired(cluster)
            assert misplaced(cluster, 1) == []
            assert await counters.wrong(cluster, exact=True) == []

    run_simulation(scenario, seed=seed)


def test_keys_and_states_of_any_size_are_transferred_in_several_messages(seed: int) -> None:
    app = Service("counter")
    blobs = app.own_keys(bytes, replicas=0)

    @app.on("keep", once=False)
    async def keep(request: Request, size: int) -> None:
        own = blobs.of(request)
        own.state = bytes(size)
        await own.checkpoint()

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            (old,) = await cluster.start(1, app)
            for number in range(600):
                key = f"{number}-{'x' * 1000}"
                await old.node.call(keep, key, 500_000 if number % 100 == 0 else 3)
            (new,) = await cluster.start(1, app)
            await grown(cluster)
            await old.drain()
            assert len(new.node.ownership.store) == 600

    run_simulation(scenario, seed=seed)


def test_an_unreachable_replica_is_replaced_by_the_next_node(seed: int) -> None:
    async def scenario() -> None:
        counters = Counters(replicas=2)
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(5, counters.service)
            asker, _ = await cluster.start(2, counters.service, weight=0)
            await cluster.settled()
            owner = cluster.owner_of("k", counters.service)
            first, second = owner.node.replicas("k", 2, service="counter")
            await asker.node.call(counters.add, "k")
            with cluster.partition([owner], [one for one in nodes if one.name == first.name]):
                began = trio.current_time()
                await asker.node.call(counters.add, "k")
                assert trio.current_time() - began < 1
                third = owner.node.replicas("k", 3, service="counter")[2]
            for one in nodes:
                held = one.node.ownership.store.get(("counter", b"k"))
                current = held is not None and held.sequence == 2
                assert current == (one.name in (owner.name, second.name, third.name))
            await trio.sleep(10)  # the first replica gets its copy, and its substitute drops the other one
            assert misplaced(cluster, 2) == []

    run_simulation(scenario, seed=seed)


def test_an_idle_key_is_closed_and_reopens_with_its_state(seed: int) -> None:
    async def scenario() -> None:
        counters = Counters(replicas=1, idle=5.0)
        async with open_sim_cluster() as cluster:
            await cluster.start(3, counters.service)
            await cluster.settled()
            for key in KEYS:
                await counters.add_one(cluster, key)
            opened = Counter(one.name for one in cluster.running for _ in one.node.ownership.open_keys())
            assert opened.total() == len(KEYS)
            await trio.sleep(6)
            assert [key for one in cluster.running for key in one.node.ownership.open_keys()] == []
            for key in KEYS:
                await counters.add_one(cluster, key)
            assert await counters.wrong(cluster, exact=True) == []

    run_simulation(scenario, seed=seed)


def test_a_state_that_was_not_checkpointed_is_handed_off_in_a_planned_move(seed: int) -> None:
    app = Service("counter")
    notes = app.own_keys(list[str], replicas=0)

    @app.on("note", once=False)
    async def note(request: Request, text: str) -> list[str]:
        notes.of(request).state.append(text)
        return notes.of(request).state

    async def scenario() -> None:
        said: list[str] = []
        async with open_sim_cluster() as cluster:
            await cluster.start(3, app)
            await cluster.settled()
            for text in "abc":
                owner = cluster.owner_of("k", app)
                said = await owner.node.call(note, "k", text)
                await owner.drain()
                if text != "c":
                    await owner.restart()
                    await grown(cluster)
            assert said == ["a", "b", "c"]

    run_simulation(scenario, seed=seed)


def test_a_service_can_have_a_type_of_state_for_each_pattern_of_keys(seed: int) -> None:
    app = Service("chat")
    rooms = app.own_keys(list[str], keys=re.compile("^room:"), replicas=0)
    users = app.own_keys(int, keys=re.compile("^user:"), idle=5.0, replicas=0)

    @app.on("say", once=False)
    async def say(request: Request, text: str) -> list[str]:
        rooms.of(request).state.append(text)
        return rooms.of(request).state

    @app.on("greet", once=False)
    async def greet(request: Request) -> int:
        users.of(request).state += 1
        return users.of(request).state

    @app.on("open")
    async def is_open(request: Request) -> bool:
        return request.own is not None

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            (first, *_) = await cluster.start(3, app)
            await cluster.settled()
            for count in (1, 2, 3):  # the last time on the only node with keys
                assert await first.node.call(say, "room:1", "hi") == ["hi"] * count
                assert await first.node.call(greet, "user:1") == count
                if count < 3:
                    await cluster.owner_of("room:1").node.cordon()
                    await trio.sleep(2)
            assert [await first.node.call(is_open, key) for key in ("room:1", "user:1", "lobby")] == [True, True, False]
            with pytest.raises(HandlerFailed, match="own_keys of chat: found 'user:1'"):
                await first.node.call(say, "user:1", "hi")
            await trio.sleep(10)
            assert [key.key for one in cluster.nodes for key in one.node.ownership.open_keys()] == [b"room:1"]

    run_simulation(scenario, seed=seed)


def test_calls_past_the_bound_of_a_key_are_refused_unexecuted(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_call, "MAX_CALLS", 100)

    async def scenario() -> None:
        counters, ended = Counters(replicas=0, work=0.01), Counter[str]()
        async with open_sim_cluster() as cluster:
            (owner,) = await cluster.start(1, counters.service)

            async def call() -> None:
                try:
                    await owner.node.peer(owner.name).call(counters.add, "k")
                    ended["ok"] += 1
                except Overloaded as error:
                    ended["executed" if error.maybe_executed else "refused"] += 1

            async with trio.open_nursery() as nursery:
                for _ in range(110):
                    nursery.start_soon(call)
        assert ended == {"ok": 100, "refused": 10}

    run_simulation(scenario, seed=seed)


def test_a_state_that_cannot_be_stored_or_loaded_fails_the_call(seed: int) -> None:
    app, later = Service("counter"), Service("counter")
    texts = app.own_keys(str, replicas=0)
    numbers = later.own_keys(int, replicas=0)

    @app.on("keep", once=False)
    async def keep(request: Request, size: int) -> int:
        own = texts.of(request)
        own.state = "x" * size
        await own.checkpoint()
        return size

    @later.on("read", once=False)
    async def read(request: Request) -> int:
        return numbers.of(request).state

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            (old,) = await cluster.start(1, app)
            with pytest.raises(HandlerFailed, match="at most 524288 are stored"):
                await old.node.call(keep, "large", 600_000)
            (new,) = await cluster.start(1, later)
            await cluster.settled()
            mine = next(key for key in KEYS if cluster.owner_of(key, app) is old)
            await old.node.call(keep, mine, 5)
            await old.drain()
            with pytest.raises(HandlerFailed, match="the stored state does not fit"):
                await new.node.call(read, mine)

    run_simulation(scenario, seed=seed)
