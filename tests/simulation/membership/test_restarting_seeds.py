"""When a node waits to be called at its start, and for how long the others call."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
import trio

from swimring import ConfigError, Service, open_node
from swimring.gossip import Gossiper, seed_caller
from swimring.node.settings import check_settings
from swimring.recipes import KeyValue
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation

store = KeyValue("kv", int, replicas=1)


@pytest.mark.parametrize(
    ("service", "settings", "waits"),
    [
        (store, {"listen": "127.0.0.1:7000"}, True),
        (store, {"listen": "127.0.0.1:7000", "expect": 1}, False),
        (store, {"listen": "127.0.0.1:0"}, False),
        (store, {}, False),
        (Service("plain"), {"listen": "127.0.0.1:7000"}, False),
        (KeyValue("cache", int, evict=True, forget_after=60), {"listen": "127.0.0.1:7000"}, False),
    ],
)
def test_only_a_node_with_state_and_a_port_of_its_choice_waits(
    service: Service, settings: dict[str, Any], waits: bool
) -> None:
    assert bool(check_settings((service,), **settings).awaited_services) is waits


def test_a_node_waits_two_seconds_alone_and_not_at_all_beside_a_member() -> None:
    async def scenario() -> list[float]:
        async with open_sim_cluster() as cluster:
            times = [trio.current_time()]
            for _ in range(2):
                await cluster.start(1, store, expect=None)
                times.append(trio.current_time())
            return [round(times[1] - times[0]), round(times[2] - times[1])]

    assert run_simulation(scenario, seed=1) == [2, 0]


@pytest.mark.parametrize(("gone", "has_state", "calls"), [(0, True, 20), (0, False, 0), (1, True, 0)])
def test_members_with_state_call_at_a_seed_that_has_gone_for_a_limited_time(
    gone: int, has_state: bool, calls: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    called = []

    async def call(_self: object, seed: object) -> None:
        called.append(str(seed))

    monkeypatch.setattr(seed_caller, "CALLED_FOR", 9.9)
    monkeypatch.setattr(seed_caller.SeedCaller, "_call", call)

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(2, store, join=["n1:7979"])
            await cluster.settled()
            if has_state:
                await store.put(nodes[0].node, "k", 1)
            await nodes[gone].drain()
            await trio.sleep(30)

    run_simulation(scenario, seed=1)
    assert called == ["n1:7979"] * calls


def test_a_seed_that_refutes_while_its_address_is_looked_up_is_not_called(monkeypatch: pytest.MonkeyPatch) -> None:
    called, looked_up = [], trio.Event()

    async def call(_self: object, seed: object) -> None:
        called.append(seed)

    async def slow_seed_of(address: object) -> object:
        looked_up.set()
        await trio.sleep(10)
        return address

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            seed, other = await cluster.start(2, store, join=["n1:7979"], profile="lan")
            await cluster.settled()
            await store.put(seed.node, "k", 1)
            other.node._gossiper._seed_caller._seed_of = slow_seed_of
            seed.pause()
            await looked_up.wait()
            seed.resume()
            await trio.sleep(5)
            monkeypatch.setattr(seed_caller.SeedCaller, "_call", call)
            await trio.sleep(30)

    run_simulation(scenario, seed=1)
    assert called == []


async def add_around_a_lost_seed(profile: str, down: float) -> int | None:
    """Take the machine of the only seed away for ``down`` seconds, and add 1 to 1000 there as soon as it serves."""
    counters = KeyValue("kv", int, replicas=2)
    async with open_sim_cluster(rules=()) as cluster:
        (first,) = await cluster.start(1, counters, profile=profile, join=[])
        others = await cluster.start(4, counters, profile=profile, join=["n1:7979"])
        await cluster.settled()
        await counters.add(first.node, "k", 1000)
        await trio.sleep(dice("phase", current_seed()).uniform(1, 6))
        first.freeze()
        await trio.sleep(down)
        await counters.add(await first.restart(), "k", 1)
        await cluster.settled()
        await trio.sleep(3)
        return await counters.get(others[0].node, "k")


@pytest.mark.invariant
@pytest.mark.parametrize("profile", ["lan", "wan"])
def test_a_seed_that_is_back_before_it_is_declared_dead_erases_nothing(profile: str, seed: int) -> None:
    down = dice("down", seed).uniform(0, 1) ** 2 * 15
    assert run_simulation(add_around_a_lost_seed, profile, down, seed=seed) == 1001


@pytest.mark.slow
def test_a_seed_erases_state_if_it_waits_for_less_than_its_profile_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Gossiper, "called_within", 2.0)
    assert any(run_simulation(add_around_a_lost_seed, "wan", 0.1, seed=seed) != 1001 for seed in range(100))


def test_the_only_seed_is_called_from_its_first_silence_on(monkeypatch: pytest.MonkeyPatch) -> None:
    called = []

    async def call(_self: object, _seed: object) -> None:
        called.append(trio.current_time())

    async def scenario() -> None:
        async with open_sim_cluster(rules=()) as cluster:
            first, *_ = await cluster.start(3, KeyValue("kv", int, replicas=2), profile="wan", join=["n1:7979"])
            await cluster.settled()
            await store.put(first.node, "k", 1)
            await trio.sleep(20)
            assert called == []
            first.freeze()
            began = trio.current_time()
            await trio.sleep(40)
            assert called[0] <= began + 5.5
            assert max(later - earlier for earlier, later in itertools.pairwise(called)) < 0.6

    monkeypatch.setattr(seed_caller.SeedCaller, "_call", call)
    run_simulation(scenario, seed=1)


class Containers:
    """Nodes that advertise their IP addresses. The host name of each is known only while it runs."""

    def __init__(self, cluster, monkeypatch):
        self.cluster = cluster
        self.nodes = {}
        self.processes = {}
        self.calls = []
        call = seed_caller.SeedCaller._call
        monkeypatch.setattr(seed_caller.SeedCaller, "_call", lambda *given: self.calls.append(given) or call(*given))

    async def start(self, name, host, join=("seed:7979",), host_name=None):
        network = self.cluster.network

        async def program(task_status):
            machine = {"network": network.at(host), "host": network.host(host), "listen": f"{host}:7979"}
            async with open_node(store, name=name, join=join, profile="lan", insecure=True, **machine) as node:
                self.nodes[name] = node
                task_status.started()
                await trio.sleep_forever()

        network.set_name(host_name or name, host)
        self.processes[host_name or name] = await self.cluster.run(host, program)

    def crash(self, host_name):
        self.processes[host_name].crash()
        self.cluster.network.set_name(host_name)

    async def count_calls(self):
        await trio.sleep(10)
        self.calls.clear()
        await trio.sleep(10)
        return len(self.calls)


@pytest.mark.parametrize("story", ["two restarts", "short life", "address reused", "looked up while down", "new name"])
async def test_a_seed_is_called_by_its_host_name_until_it_answers(cluster, monkeypatch, story):
    containers = Containers(cluster, monkeypatch)
    await containers.start("seed", "10.0.0.2", join=())
    await containers.start("a", "10.0.0.3")
    await containers.start("b", "10.0.0.4")
    await store.put(containers.nodes["a"], "hits", 1000)
    await trio.sleep(6)
    containers.crash("seed")
    if story == "looked up while down":
        for name in "ab":
            await containers.nodes[name]._gossiper._seed_caller._all_seeds()
    await trio.sleep(5)
    if story in ("two restarts", "short life"):
        await containers.start("seed", "10.0.0.5", join=())
        await trio.sleep(6 if story == "two restarts" else 0.05)
        containers.crash("seed")
    if story == "address reused":
        await containers.start("c", "10.0.0.2", join=["a:7979"])
    await trio.sleep(5)
    name = "successor" if story == "new name" else "seed"
    await containers.start(name, "10.0.0.6", join=(), host_name="seed")
    assert await store.add(containers.nodes[name], "hits") == 1001
    assert await containers.count_calls() == 0


@pytest.mark.parametrize("story", ["cached name", "shared name"])
async def test_the_answer_of_another_member_does_not_end_the_calls_while_the_name_has_the_old_address(
    cluster, monkeypatch, story
):
    containers = Containers(cluster, monkeypatch)
    await containers.start("seed", "10.0.0.2", join=())
    await containers.start("a", "10.0.0.3")
    await containers.start("b", "10.0.0.4")
    await store.put(containers.nodes["a"], "hits", 1000)
    await trio.sleep(6)
    containers.crash("seed")
    if story == "cached name":
        cluster.network.set_name("seed", "10.0.0.2")
        await trio.sleep(5)
        await containers.start("c", "10.0.0.2", join=["a:7979"])
        await trio.sleep(20)
        cluster.network.set_name("seed")
    else:
        cluster.network.set_name("seed", "10.0.0.3", "10.0.0.2")
    await trio.sleep(10)
    await containers.start("seed", "10.0.0.6" if story == "cached name" else "10.0.0.2", join=())
    assert await store.add(containers.nodes["seed"], "hits") == 1001
    assert await containers.count_calls() == 0


@pytest.mark.parametrize("join", [["10.0.0.2:7979", "10.0.0.4:7979"], ["all:7979"]], ids=["addresses", "one name"])
@pytest.mark.parametrize(("name", "host"), [("c", "10.0.0.5"), ("d", "10.0.0.4")], ids=["moved", "replaced"])
async def test_neither_the_old_address_of_a_member_nor_the_caller_itself_is_called_on(
    cluster, monkeypatch, join, name, host
):
    containers = Containers(cluster, monkeypatch)
    cluster.network.set_name("all", "10.0.0.2", "10.0.0.4")
    async with trio.open_nursery() as nursery:  # each waits while the machine of the other is silent
        nursery.start_soon(containers.start, "a", "10.0.0.2", join)
        nursery.start_soon(containers.start, "c", "10.0.0.4", join)
    await store.put(containers.nodes["a"], "hits", 1)
    await trio.sleep(6)
    containers.crash("c")
    await trio.sleep(5)
    await containers.start(name, host, join)
    assert containers.calls
    assert await containers.count_calls() == 0


def test_simulated_nodes_take_the_settings_of_a_node() -> None:
    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(3, store, expect=3, points=16, tags={"rack": "a"}, drain_within=5)
            assert [(one.node.points, one.node.me.metadata.tags["rack"]) for one in nodes] == [(16, "a")] * 3
            with pytest.raises(ConfigError, match="n1, n2"):
                await cluster.start(1, store, name="mine")
            with pytest.raises(ConfigError, match=r"drain_after.*drain_within"):
                await cluster.start(1, store, drain_after=1)

    run_simulation(scenario, seed=1)
