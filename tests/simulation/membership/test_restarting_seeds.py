"""When a node waits to be called at its start, and for how long the others call."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from swimring import ConfigError, Service
from swimring.gossip import seed_caller
from swimring.node.settings import check_settings
from swimring.recipes import KeyValue
from swimring.testing import open_sim_cluster, run_simulation

store = KeyValue("kv", int)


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
