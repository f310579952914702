"""Copies move to their owner and replicas, and are dropped only after these have confirmed theirs."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import trio
import trio.testing

from swimring.codec import encode
from swimring.identity import Fence
from swimring.ownership import HandOff, Progress
from swimring.ownership.peers.batcher import MAX_BYTES
from swimring.ownership.rebalancing import parcel_sender, single_transfer
from swimring.ownership.rebalancing.lanes import LANE_WIDTH
from swimring.ownership.rebalancing.single_transfer import AT_ONCE, MAX_BATCH, batch_size
from swimring.ownership.rebalancing.state_transfer import HEAD_START, OVERDUE_AFTER
from swimring.placement import RingSnapshot
from swimring.ring import HashRing, ring_seed
from swimring.service import Endpoint, Request, StateForm, StateOptions
from swimring.state import MAX_FENCE, CopyFlag, StateCopy, copy_table
from swimring.state.packed_copies import LARGE
from swimring.swim import Status
from tests.support.state.ownership_nodes import JOURNEY, One, member, open_nodes

pytestmark = pytest.mark.usefixtures("both_ways")

STATE_KEY = ("kv", b"k")


def copy(*, replicas: int) -> StateCopy:
    return StateCopy(state_key=STATE_KEY, fence=Fence(7, "a"), sequence=1, replicas=replicas, state=b"s")


def offers_to(one: One) -> int:
    return one.asked["offer"] + one.asked["parcel"]


def holds(one: One) -> bool:
    return one.ownership.store.get(STATE_KEY) is not None


@pytest.mark.slow
@pytest.mark.parametrize("after", [0.0, 0.5 * JOURNEY, 1.5 * JOURNEY, 1.0])
async def test_two_nodes_that_take_each_other_for_the_owner_do_not_both_drop_their_copy(
    after: float, autojump_clock: trio.testing.MockClock
) -> None:
    async with open_nodes("a", "b") as (a, b):
        for one in (a, b):
            one.ownership.store.put(copy(replicas=1))
        a.believe(a=0, b=1)
        await trio.sleep(after)
        b.believe(a=1, b=0)
        await trio.sleep(10)
        assert holds(a) or holds(b)
        b.believe(a=0, b=1)
        await trio.sleep(10)
        assert (holds(a), holds(b)) == (False, True)


async def test_a_copy_that_only_a_promise_refuses_is_not_dropped(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(copy(replicas=0))
        b.ownership.store.promise(STATE_KEY, Fence(MAX_FENCE, "c"))  # so that no claim of b can succeed
        for one in (a, b):
            one.believe(a=0, b=1)
        await trio.sleep(10)
        assert holds(a)


@pytest.mark.slow
async def test_a_copy_is_dropped_only_after_the_replicas_have_it_as_well(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes("a", "b", "c") as (a, *others):
        names = a.rings.ring("kv").with_nodes({"b": 1, "c": 1}).owners(b"k", 2)
        owner, replica = sorted(others, key=lambda one: names.index(one.name))
        a.ownership.store.put(copy(replicas=1))
        replica.ownership.store.promise(STATE_KEY, Fence(MAX_FENCE, "d"))
        for one in (a, owner, replica):
            one.believe(a=0, b=1, c=1)
        await trio.sleep(10)
        assert (holds(a), holds(owner), holds(replica)) == (True, True, False)
        replica.ownership.store.put(
            StateCopy(state_key=STATE_KEY, fence=Fence(MAX_FENCE, "d"), sequence=0, replicas=1, state=b"s")
        )
        await trio.sleep(10)
        assert (holds(a), holds(owner), holds(replica)) == (False, True, True)


async def test_a_node_that_leaves_without_a_drain_confirms_no_copy(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(copy(replicas=0))
        for one in (a, b):
            one.believe(a=0, b=1)
        b.ownership.close()
        with trio.move_on_after(10):
            await a.ownership.hand_over(Progress())
        assert holds(a)


def lose_for_a_while(one: One, absent: str) -> None:
    """Let ``one`` take that member for dead, and hold its place for a restart."""
    records = []
    for record in one.view.members:
        metadata = record.metadata.with_serving_state(replace(record.metadata.serving_state, hold=300))
        records.append(replace(record, metadata=metadata) if record.name == absent else record)
    one.rings.update(records)
    one.rings.flush()
    one.view.members = tuple(replace(one, status=Status.DEAD) if one.name == absent else one for one in records)
    one.rings.update(one.view.members)
    one.rings.flush()


async def test_a_replica_that_was_wrongly_declared_dead_gets_the_checkpoints_it_missed(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes("a", "b", "c") as nodes, trio.open_nursery() as nursery:
        by_name = {one.name: one for one in nodes}
        order = nodes[0].rings.ring("kv").owners(b"k", 3)
        owner, replica, third = (by_name[name] for name in order)
        opened, again = trio.Event(), trio.Event()

        async def count() -> None:
            async with owner.ownership.own("kv", b"k", StateForm(int, setting="test"), StateOptions(replicas=1)) as own:
                await own.checkpoint(1)
                opened.set()
                await again.wait()
                await own.checkpoint(2)
                await trio.sleep_forever()

        nursery.start_soon(count)
        await opened.wait()
        await trio.sleep(3)
        assert [holds(one) for one in (owner, replica, third)] == [True, True, False]
        for one in (owner, third):
            lose_for_a_while(one, replica.name)
        again.set()
        await trio.sleep(3)
        assert holds(third)
        for one in (owner, third):
            one.believe(a=1, b=1, c=1)  # the same life: it still has its copies
        await trio.sleep(3)
        kept = [one.ownership.store.get(STATE_KEY) for one in (owner, replica)]
        assert [copy is not None and copy.sequence for copy in kept] == [2, 2]
        assert not holds(third)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("comes", [False, True])
async def test_copies_held_back_for_a_restart_are_overdue_if_another_member_joined_meanwhile(
    autojump_clock: trio.testing.MockClock, *, comes: bool
) -> None:
    async with open_nodes("a", "b", "c") as nodes:
        a = nodes[0]
        for one in nodes:
            one.believe(a=1, b=1, c=0)
        await trio.sleep(3)
        a.ownership.store.put(copy(replicas=1))
        lose_for_a_while(a, "b")
        if comes:
            a.view.members = tuple(member("c", 1) if one.name == "c" else one for one in a.view.members)
            a.rings.update(a.view.members)
            a.rings.flush()
        began = trio.current_time()
        with trio.move_on_after(100):
            await a.ownership.wait_overdue(overdue=True)
        assert trio.current_time() == pytest.approx(began + (OVERDUE_AFTER if comes else 100))


def keep(one: One, count: int, *, state: bytes = b"s") -> None:
    """Store copies there that no other node has."""
    for number in range(count):
        place = "kv", b"%d" % number
        one.ownership.store.put(StateCopy(state_key=place, fence=Fence(1, "x"), sequence=1, replicas=0, state=state))


def endpoint_of(one: One, cmd: str) -> Endpoint[..., Any]:
    (endpoint,) = (endpoint for endpoint in one.service.endpoints if endpoint.cmd == cmd)
    assert isinstance(endpoint, Endpoint)
    return endpoint


@pytest.mark.slow
async def test_no_transfer_counts_as_done_before_all_copies_were_compared_with_the_ring(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes("a", "b") as (a, b):
        for one in (a, b):
            one.believe(a=1, b=0)
        await trio.sleep(1)
        keep(a, 20_000)
        for one in (a, b):
            one.believe(a=1, b=1)
        await endpoint_of(a, "brought")(Request(node=None, peer="b"))  # type: ignore[arg-type]
        ring = a.rings.ring("kv")
        assert {ring.lookup(copy.state_key[1]) for copy in a.ownership.store} == {"a"}


@pytest.mark.slow
async def test_transfers_begin_only_after_the_head_start_of_claims(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes("a", "b") as (a, b):
        await trio.sleep(1)
        keep(a, 20_000)
        for one in (a, b):
            one.believe(a=0, b=1)
        await trio.lowlevel.checkpoint()
        await trio.lowlevel.checkpoint()
        assert 0 < a.ownership.statistics().keys_left <= 20_000
        assert not a.ownership._transfer._singles.keys_left
        await endpoint_of(a, "replicate")(Request(node=None, peer="b"), copies=[[*STATE_KEY, 1, "x", 1, 0, b"s"]])  # type: ignore[arg-type]
        await trio.sleep(HEAD_START - JOURNEY)
        assert offers_to(b) == 0
        await trio.sleep(5 * JOURNEY)
        assert offers_to(b) > 0


@pytest.mark.slow
async def test_a_node_with_many_copies_goes_on_with_other_work_while_it_begins_to_drain(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes("a", "b") as (a, _b), trio.open_nursery() as nursery:
        keep(a, 20_000)
        progress = Progress()
        nursery.start_soon(a.ownership.hand_over, progress)
        await trio.lowlevel.checkpoint()
        await trio.lowlevel.checkpoint()
        assert (a.ownership._transfer._singles.keys_left, a.ownership.statistics().keys_left) == (0, 20_000)
        assert progress.now == HandOff(total=20_000, left=20_000)
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("drains", [False, True])
async def test_the_queue_is_bounded_and_keys_that_wait_for_it_are_not_settled(autojump_clock, monkeypatch, drains):
    async def watch():
        while True:
            await trio.sleep(JOURNEY)
            assert len(transfer._singles._queue) <= 64
            assert transfer._parcels._in_flight.count <= 64
            assert transfer.keys_left >= len(a.ownership.store)
            assert not any(transfer.is_settled(state_key) for state_key, _, _ in a.ownership.store.scan())
            assert not transfer.stats.finished

    monkeypatch.setattr(single_transfer, "MAX_DUE", 48)
    monkeypatch.setattr(parcel_sender, "MAX_MOVING", 32)
    monkeypatch.setattr(parcel_sender, "PARCEL", 16)
    monkeypatch.setattr(copy_table, "MAX_PART", 16)
    monkeypatch.setattr(copy_table, "MAX_OBJECTS", 100)
    monkeypatch.setattr(copy_table, "_MAX_READS", 1)  # so each read of a packed copy returns a new object
    async with open_nodes("a", "b") as (a, b), trio.open_nursery() as nursery:
        for one in (a, b):
            one.believe(a=1, b=0)
        await trio.sleep(1)
        keep(a, 300)
        transfer = a.ownership._transfer
        for one in (a, b):
            one.believe(a=0, b=1)
        await trio.sleep(JOURNEY / 2)
        nursery.start_soon(watch)
        with trio.fail_after(10):
            await (a.ownership.hand_over(Progress()) if drains else transfer.wait_settled())
        assert (len(a.ownership.store), len(b.ownership.store)) == (0, 300)
        assert b.ownership.statistics().keys_left == 0, "no other node needs these copies"
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("size", "replicas", "offers"), [(1, 0, 0), (2048, 0, 1), (500, 1, 1)])
async def test_a_drain_sends_small_copies_without_replicas_without_an_offer(autojump_clock, size, replicas, offers):
    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(replace(copy(replicas=replicas), state=bytes(size)))
        for one in (a, b):
            one.believe(a=0, b=1)
        await a.ownership.hand_over(Progress())
        assert (holds(a), holds(b), b.asked.total()) == (False, True, offers + 1)


@pytest.mark.parametrize("fence", [7, 9])
async def test_a_state_that_is_sent_without_an_offer_is_not_overwritten_silently(autojump_clock, fence):
    async with open_nodes("a", "b") as (a, b):
        b.ownership.store.has_last_writes = lambda _service: True
        a.ownership.store.put(replace(copy(replicas=0), fence=Fence(fence, "a"), written=(Fence(6, "a"), 1)))
        b.ownership.store.put(replace(copy(replicas=0), fence=Fence(8, "b"), base=0))
        for one in (a, b):
            one.believe(a=0, b=1)
        await a.ownership.hand_over(Progress())
        assert (holds(a), b.ownership.statistics().overwritten) == (False, 1)


async def test_keys_under_way_count_as_left(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes("a", "b") as (a, b), trio.open_nursery() as nursery:
        keep(a, 600, state=bytes(2048))
        for one in (a, b):
            one.believe(a=0, b=1)
        progress = Progress()
        nursery.start_soon(a.ownership.hand_over, progress)
        told: list[tuple[HandOff, int]] = []
        async for now in progress.changes():
            told.append((now, 600 - len(b.ownership.store)))
            if now.total and not now.left:
                progress.finish()
        assert {now.total for now, _ in told[1:]} == {600}
        assert len({now.left for now, _ in told[1:]}) > 2 * (600 / AT_ONCE), (
            "the progress changes with each answer, not with each batch"
        )
        assert [(now.left, missing) for now, missing in told[1:] if now.left < missing] == []


async def test_a_node_respects_its_bandwidth(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes("a", "b", bandwidth=100_000) as (a, b), trio.open_nursery() as nursery:
        keep(a, 100, state=bytes(10_000))
        total = a.ownership.store.size
        for one in (a, b):
            one.believe(a=0, b=1)
        began, progress = trio.current_time(), Progress()
        nursery.start_soon(a.ownership.hand_over, progress)
        async for now in progress.changes():
            may = 100_000 * (trio.current_time() - began) + MAX_BYTES
            assert b.ownership.store.size <= a.ownership.statistics().bytes_sent <= may
            if now.total and not now.left:
                progress.finish()
        assert b.ownership.store.size == total
        assert (total - MAX_BYTES) / 100_000 < trio.current_time() - began < total / 100_000 + 1


async def test_copies_that_callers_wait_for_are_sent_at_once_and_delay_the_others(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes("a", "b", bandwidth=100_000) as (a, b):
        keep(a, 100, state=encode(bytes(10_000)))
        total = a.ownership.store.size
        for one in (a, b):
            one.believe(a=0, b=1)
        began = trio.current_time()
        for number in range(50):
            async with b.ownership.own("kv", b"%d" % number, StateForm(bytes, setting="test"), StateOptions()) as own:
                assert await own.restore() == bytes(10_000)
        assert trio.current_time() - began < 50 * 5 * JOURNEY
        assert a.ownership.statistics().bytes_sent >= 50 * 10_000
        await a.ownership.hand_over(Progress())
        assert len(b.ownership.store) == 100
        assert trio.current_time() - began > (total - MAX_BYTES) / 100_000


@pytest.mark.slow
async def test_copies_go_to_all_nodes_at_once(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes(*"abcdefghi") as (a, *others):
        keep(a, 1000)
        for one in (a, *others):
            one.believe(a=0, **{one.name: 1 for one in others})
        await trio.sleep(HEAD_START + 1.5 * JOURNEY)
        assert all(offers_to(one) for one in others)


@pytest.mark.slow
async def test_members_without_keys_do_not_make_batches_larger(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes("a", "b", "c") as (a, b, c):
        idle = {f"idle{number}": 0 for number in range(100)}
        keep(a, 10_000, state=bytes(LARGE))
        for one in (a, b):
            one.believe(a=0, b=1, c=0, **idle)
        await trio.sleep(HEAD_START + 0.1)
        for one in (a, c):
            one.believe(a=0, b=0, c=1, **idle)  # the current batch still goes to b
        await trio.sleep(10)
        assert b.asked["offer"] <= 3 * LANE_WIDTH
        assert c.asked["offer"] >= 10_000 / AT_ONCE - 3 * LANE_WIDTH


@pytest.mark.parametrize(("nodes", "keys"), [(1, AT_ONCE), (12, 6 * AT_ONCE), (100, MAX_BATCH)])
def test_batches_grow_with_the_number_of_nodes_up_to_a_bound(nodes: int, keys: int) -> None:
    ring = HashRing.build(dict.fromkeys(map(str, range(nodes)), 1), seed=ring_seed("test"), points=1)
    empty = RingSnapshot(sequence=1, version="", members={}, offering={}, rings={})
    assert batch_size(empty) == AT_ONCE
    assert batch_size(replace(empty, rings={"kv": ring})) == keys


async def test_a_batch_does_not_bring_back_a_key_that_was_forgotten_during_its_offer(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        for one in (a, b):
            one.believe(a=1, b=1)
        await trio.sleep(1)
        a.ownership.store.put(copy(replicas=1))
        a.ownership._transfer.touch(STATE_KEY)
        await trio.sleep(JOURNEY / 2)
        tombstone = replace(copy(replicas=1), sequence=2, state=b"", flags=CopyFlag.DELETED)
        a.ownership.store.put(tombstone)
        a.ownership.store.forget(STATE_KEY, tombstone.version)
        await trio.sleep(10)
        assert (offers_to(b), holds(a), holds(b)) == (1, False, False)
        assert a.ownership.statistics().keys_left == 0


@pytest.mark.parametrize("is_keeper", [True, False])
async def test_a_round_waits_for_a_full_node_only_with_a_copy_that_belongs_elsewhere(autojump_clock, is_keeper):
    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(copy(replicas=1))
        b.ownership.store._memory.bound = 1
        for one in (a, b):
            one.believe(a=int(is_keeper), b=1)
        transfer = a.ownership._transfer
        transfer.touch(STATE_KEY)
        with trio.move_on_after(10) as wait:
            await transfer.wait_settled()
        assert wait.cancelled_caught is not is_keeper
        assert (holds(a), holds(b), transfer.is_settled(STATE_KEY)) == (True, False, False)
