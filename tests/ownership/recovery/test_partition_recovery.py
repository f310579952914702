"""After a partition, a node closes the keys of which the other side has seen a later fence."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest
import trio
import trio.testing

from swimring.identity import Fence
from swimring.ownership.recovery import messages
from swimring.ownership.recovery.messages import MAX_KEYS
from swimring.ownership.recovery.partition_recovery import CHECKPOINTS_WAIT_FOR
from swimring.service import KeyState, OwnedKeys, Service
from tests.support.state import ownership_nodes
from tests.support.state.ownership_nodes import JOURNEY, One, open_nodes

if TYPE_CHECKING:
    from collections.abc import Iterable


LATER = Fence(2**62, "b")


async def keep(own: KeyState[Any]) -> None:
    await own.checkpoint()


async def open_keys(one: One, owned: OwnedKeys[int], keys: Iterable[str]) -> None:
    async with trio.open_nursery() as nursery:
        for key in keys:
            nursery.start_soon(lambda key=key: one.ownership.run(owned, key, keep))


def open_at(one: One) -> set[str]:
    return {open_key.key.decode() for open_key in one.ownership.open_keys()}


async def lose(one: One, *names: str) -> None:
    """Let the rings of ``one`` lose all members but ``names``."""
    one.believe(**dict.fromkeys(names, 1))
    await trio.sleep(2)


@pytest.mark.slow
async def test_keys_with_a_later_fence_on_the_other_side_are_closed(autojump_clock: trio.testing.MockClock) -> None:
    owned, keys = Service("kv").own_keys(int, replicas=0), [f"k{number}" for number in range(MAX_KEYS + 100)]
    async with open_nodes("a", "b") as (a, b):
        await lose(a, "a")
        await open_keys(a, owned, keys)
        b.ownership.store.promise(("kv", b"k3"), LATER)
        b.ownership.store.promise(("kv", b"k4"), Fence(1, "b"))
        assert a.ownership.partition_ended is None
        a.believe(a=1_000, b=1)  # a still owns the keys, nearly all
        await trio.sleep(3 * JOURNEY)
        assert a.ownership.partition_ended is not None
        assert "k3" not in open_at(a)
        assert "k4" in open_at(a)
        assert b.asked["fences"] == 2


async def test_a_member_that_restarted_or_was_never_lost_is_not_asked(autojump_clock: trio.testing.MockClock) -> None:
    owned = Service("kv").own_keys(int, replicas=0)
    async with open_nodes("a", "b", "c") as (a, b, c):
        await lose(a, "a", "c")
        await open_keys(a, owned, ["k1"])
        a.view.members = tuple(replace(one, generation=1 + (one.name == "b")) for one in c.view.members)
        a.rings.update(a.view.members)
        a.rings.flush()
        await trio.sleep(2)
        assert set(a.rings.snapshot.members) == {"a", "b", "c"}
        assert b.asked["fences"] == c.asked["fences"] == 0


@pytest.mark.parametrize(
    ("reaction", "least", "most"),
    [("ignores", CHECKPOINTS_WAIT_FOR, CHECKPOINTS_WAIT_FOR), ("forgets", 0.0, 2 * JOURNEY)],
)
async def test_a_checkpoint_waits_for_the_members_that_come_back_but_not_for_long(
    reaction: str, least: float, most: float, autojump_clock: trio.testing.MockClock
) -> None:
    owned = Service("kv").own_keys(int, replicas=0)
    async with open_nodes("a", "b") as (a, b):
        await lose(a, "a")
        await open_keys(a, owned, ["k1"])
        getattr(b, reaction).add("fences")
        a.believe(a=1_000, b=1)
        began = trio.current_time()
        await open_keys(a, owned, ["k1"])
        assert least <= trio.current_time() - began <= most
        assert open_at(a) == {"k1"}


async def test_a_member_that_comes_and_goes_delays_no_checkpoint_for_longer(
    autojump_clock: trio.testing.MockClock,
) -> None:
    owned = Service("kv").own_keys(int, replicas=0)

    async def flap() -> None:
        while True:
            a.believe(a=1_000, b=1)
            await trio.sleep(CHECKPOINTS_WAIT_FOR / 2)
            a.believe(a=1_000)
            await trio.sleep(CHECKPOINTS_WAIT_FOR / 4)

    async with open_nodes("a", "b") as (a, b), trio.open_nursery() as nursery:
        b.ignores.add("fences")
        await lose(a, "a")
        await open_keys(a, owned, ["k1"])
        nursery.start_soon(flap)
        await trio.sleep(10.1)
        began = trio.current_time()
        await open_keys(a, owned, ["k1"])
        assert trio.current_time() - began <= 2 * CHECKPOINTS_WAIT_FOR
        nursery.cancel_scope.cancel()


async def test_a_node_that_was_declared_dead_asks_all_members(autojump_clock: trio.testing.MockClock) -> None:
    owned = Service("kv").own_keys(int, replicas=0)
    async with open_nodes("a", "b", "c") as (a, b, c):
        a.believe(a=1_000, b=1, c=1)
        await open_keys(a, owned, ["k1", "k2"])
        b.ownership.store.promise(("kv", b"k1"), LATER)
        a.ownership.on_revived()
        await trio.sleep(3 * JOURNEY)
        assert open_at(a) == {"k2"}
        assert (b.asked["fences"], c.asked["fences"]) == (1, 1)


async def test_the_questions_go_on_after_checkpoints_have_resumed(autojump_clock, monkeypatch):
    monkeypatch.setattr(messages, "MAX_KEYS", 1)
    owned, keys = Service("kv").own_keys(int, replicas=0), [f"k{number}" for number in range(64)]
    async with open_nodes("a", "b") as (a, b):
        for one in (a, b):
            one.believe(a=1, b=0)
        await open_keys(a, owned, [*keys, "kept"])
        for key in keys:
            b.ownership.store.promise(("kv", key.encode()), LATER)
        monkeypatch.setattr(ownership_nodes, "JOURNEY", 0.4 * CHECKPOINTS_WAIT_FOR)
        a.ownership.on_revived()
        await open_keys(a, owned, ["kept"])
        assert len(open_at(a)) > 32
        await trio.sleep(4 * CHECKPOINTS_WAIT_FOR)
        assert open_at(a) == {"kept"}


async def test_a_key_that_closes_while_its_question_waits_to_be_sent_stops_no_other_question(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr(messages, "MAX_KEYS", 1)
    owned, keys = Service("kv").own_keys(int, replicas=0), [f"k{number}" for number in range(20)]
    async with open_nodes("a", "b") as (a, b):
        for node in (a, b):
            node.believe(a=1, b=0)
        for key in [*keys, "closed", "taken over"]:
            await a.ownership.run(owned, key, keep)
        b.ownership.store.promise(("kv", b"taken over"), LATER)
        a.ownership.on_revived()
        await trio.sleep(JOURNEY / 2)
        assert b.asked["fences"] < len(keys)
        a.ownership._activations.leases.supersede(("kv", b"closed"), LATER)
        await trio.sleep(5 * JOURNEY)
        assert open_at(a) == set(keys)
