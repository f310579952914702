"""No key has all its copies in one zone. The twins plant a bug each."""

from __future__ import annotations

import logging
import random
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.calls.balancing import rings
from swimring.node.settings import check_settings
from swimring.recipes import KeyValue
from swimring.ring import HashRing
from swimring.testing import SimCluster, SimNode, open_sim_cluster, run_simulation
from tests.support.state.rolls import evict_dead

if TYPE_CHECKING:
    from collections.abc import Iterator

    from swimring.swim import Metadata, ServingState

KEYS = [f"k{number}" for number in range(30)]
VALUES = {key: number for number, key in enumerate(KEYS)}


def nodes_agree_on_keepers(cluster: SimCluster) -> Iterator[str]:
    """Check that nodes name the same keepers however many they ask for, and none uses zones that another ignores."""
    for one in cluster.awake:
        ring = one.node.ring("kv")
        for position in map(ring.position, KEYS[:8]):
            if ring.keepers_at(position, 2) != ring.keepers_at(position, 4)[:2]:
                yield f"the first replica at {position} depends on the number of keepers"
        unzoned = [m.name for m in one.node.members if m.name in ring and not m.metadata.serving_state.zoned]
        if ring.zones and unzoned and cluster.quiet_for > 1:
            yield f"{one.name} places copies by zones, and {unzoned} do not"


def zones_with_a_copy(cluster: SimCluster, key: str) -> list[str]:
    holders = [one for one in cluster.running if one.node.ownership.store.get(("kv", key.encode()))]
    return [one.node.me.metadata.zone for one in holders]


async def lose_a_zone(seed: int, *, named: bool = True) -> dict[str, int]:
    """Write, let nodes come and go, and crash all nodes of one zone at once. Return what is left."""
    dice = random.Random(seed)
    replicas = dice.choice((1, 2))
    store = KeyValue("kv", int, replicas=replicas)
    async with open_sim_cluster(rules=[nodes_agree_on_keepers]) as cluster:

        async def start(count: int, zone: str) -> list[SimNode]:
            return await cluster.start(count, store, zone=zone if named else "", profile="local", gradual=False)

        [caller], lost = await start(1, "a"), await start(3, "b")
        [leaving] = await start(1, dice.choice("ac"))
        await cluster.settled()
        await store.put_many(caller.node, VALUES)
        if seed % 2:
            lost += await start(1, "b")
            await leaving.drain()
            await trio.sleep(5)
            await store.put_many(caller.node, dict(list(VALUES.items())[::2]))
        for key in KEYS if named else ():
            zones = zones_with_a_copy(cluster, key)
            assert (len(zones), len(set(zones)) > 1) == (replicas + 1, True), (key, zones)
        for node in lost:
            node.crash()
        if not named:  # the rest is a minority, which refuses the keys without a copy until their holders are evicted
            await cluster.settled()
            await evict_dead(cluster)
        return await store.get_many(caller.node, KEYS)


@pytest.mark.quick
@pytest.mark.invariant
def test_the_loss_of_a_whole_zone_loses_no_key(seed: int) -> None:
    assert run_simulation(lose_a_zone, seed, seed=seed) == VALUES


def test_the_same_loss_takes_keys_if_no_zone_is_named() -> None:
    assert any(run_simulation(lambda n=seed: lose_a_zone(n, named=False), seed=seed) != VALUES for seed in range(5))


def test_keepers_whose_order_depends_on_their_number_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def other_zone_last(self: HashRing, at: int, owners: tuple[str, ...]) -> tuple[str, ...]:
        other = across_zones(self, at, owners)[1]
        return owners if other in owners else (*owners[:-1], other)

    across_zones = HashRing._across_zones
    monkeypatch.setattr(HashRing, "_across_zones", other_zone_last)
    with pytest.raises(ExceptionGroup) as caught:
        run_simulation(lose_a_zone, 2, seed=2)
    assert caught.group_contains(AssertionError, match="depends on the number")


async def replace_a_member_that_ignores_zones() -> list[bool]:
    """Return whether the ring has zones with such a member, while it drains, and after it has left."""
    store, found = KeyValue("kv", int, replicas=1), []
    async with open_sim_cluster(rules=[nodes_agree_on_keepers]) as cluster:
        [old], [new, _] = await cluster.start(1, store, zone="a"), await cluster.start(2, store, zone="a")
        await old.node._gossiper.update_metadata(  # as a node of 4d231db5 announces itself
            lambda metadata: metadata.with_serving_state(replace(metadata.serving_state, zoned=False))
        )
        await cluster.start(1, store, zone="b")
        await cluster.settled()
        await store.put_many(new.node, VALUES)
        for step in (trio.lowlevel.checkpoint, old.node.drain, old.drain):
            await step()
            await trio.sleep(5)
            found.append(bool(new.node.ring().zones))
        assert all(set(zones_with_a_copy(cluster, key)) == {"a", "b"} for key in KEYS)
        assert await store.get_many(new.node, KEYS) == VALUES
    return found


def test_copies_move_across_zones_when_the_last_member_that_ignores_them_has_left(seed: int) -> None:
    assert run_simulation(replace_a_member_that_ignores_zones, seed=seed) == [False, False, True]


def test_zones_that_are_used_beside_a_member_that_ignores_them_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def follow(self: rings.Rings, members: dict, *args: object) -> None:
        def marked(metadata: Metadata) -> Metadata:
            return metadata.with_serving_state(replace(metadata.serving_state, zoned=True))

        original(self, {name: replace(one, metadata=marked(one.metadata)) for name, one in members.items()}, *args)

    original = rings.Rings._follow
    monkeypatch.setattr(rings.Rings, "_follow", follow)
    with pytest.raises(ExceptionGroup) as caught:
        run_simulation(replace_a_member_that_ignores_zones, seed=0)
    assert caught.group_contains(AssertionError, match="places copies by zones")


def test_a_node_that_changes_its_zone_moves_copies_and_no_key() -> None:
    store = KeyValue("kv", int, replicas=1)

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(4, store, zone="a")
            await cluster.settled()
            await store.put_many(nodes[0].node, VALUES)
            owners = [cluster.owner_of(key) for key in KEYS]
            await nodes[3].node.update(zone="b")
            await trio.sleep(10)
            assert all(sorted(zones_with_a_copy(cluster, key)) == ["a", "b"] for key in KEYS)
            assert owners == [cluster.owner_of(key) for key in KEYS]

    run_simulation(scenario, seed=1)


def test_only_a_node_with_a_zone_and_space_announces_that_it_follows_zones(caplog: pytest.LogCaptureFixture) -> None:
    def announced(zone: str) -> ServingState:
        return check_settings((), cluster="c", zone=zone).metadata.serving_state

    assert len(announced("").to_wire()) < 8
    assert announced("a").to_wire()[8] is True
    with caplog.at_level(logging.WARNING):
        assert not announced("z" * 495).zoned
    assert [record.event for record in caplog.records] == ["node.no_level", "node.unzoned"]
