"""Which change of a ring a tracker reports. U33 to U46 are cases of upring's own tests."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from swimring.errors import ConfigError
from swimring.placement import (
    OwnerChanged,
    RangesGained,
    RangesLost,
    Rebalancer,
    ReplicaChanged,
    RingSnapshot,
    Tracker,
    Tracking,
    range_events_in_slices,
)
from tests.support.membership.member_table import Table, member

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from swimring.ring import HashRing
    from swimring.swim import Member

A, B, C, D = (member(name) for name in "abcd")


class Watching:
    """The rings and the trackers of node a, which begins alone."""

    def __init__(self, *members: Member) -> None:
        self.rings = Rebalancer(Table(*(members or (A,))), cluster="test")
        self.tracking = Tracking(self.rings, me=lambda: "a")

    def change(self, *members: Member) -> None:
        """Change the members to these."""
        with self.rings.subscribe(self.tracking.follow):
            self.rings.update(members)
            self.rings.flush()

    def key(self, *owners: str, then: Sequence[Member] = (), its: str | None = None) -> str:
        """Return a key that belongs to ``owners`` in this order, and to ``its`` once the members are ``then``."""
        later = self.rings.ring("kv").with_nodes({one.name: one.metadata.weight for one in then})
        return next(key for key in _keys() if self._fits(key, owners, later, its))

    def owns(self, key: str) -> bool:
        return self.rings.ring("kv").lookup(key) == "a"

    def _fits(self, key: str, owners: Sequence[str], later: HashRing, its: str | None) -> bool:
        now = tuple(one.name for one in self.rings.owners("kv", key, len(owners)))
        return now == tuple(owners) and (its is None or later.lookup(key) == its)


def _keys() -> Iterator[str]:
    return (f"key {number}" for number in range(100_000))


def taken(tracker: Tracker) -> list[object]:
    """Return all unread events."""
    return list(iter(tracker.take, None))


# ---------------------------------------------------------------------------------------------------------- moves


async def test_a_move_is_reported_with_the_new_owner() -> None:
    """U33."""
    watching = Watching()
    with watching.tracking.open("kv", watching.key("a", then=[A, B], its="b"), replicas=0) as tracker:
        watching.change(A, B)
        assert taken(tracker) == [OwnerChanged(to=B, reason="joined")]


async def test_a_key_outside_of_all_moved_ranges_reports_nothing() -> None:
    """U34, U35: keys before and after the ranges that move."""
    watching = Watching()
    with watching.tracking.open("kv", watching.key("a", then=[A, B], its="a"), replicas=0) as tracker:
        watching.change(A, B)
        assert taken(tracker) == []


async def test_a_move_is_reported_once_however_often_the_ring_changes_afterwards() -> None:
    """U37."""
    watching = Watching()
    with watching.tracking.open("kv", watching.key("a", then=[A, B], its="b"), replicas=1) as tracker:
        for members in ((A, B), (A, B, C), (A,), (A, B)):
            watching.change(*members)
        assert taken(tracker) == [OwnerChanged(to=B, reason="joined")]
        assert taken(tracker) == []


async def test_a_key_that_moved_and_came_back_between_two_reads_has_moved() -> None:
    watching = Watching()
    with watching.tracking.open("kv", watching.key("a", then=[A, B], its="b"), replicas=0) as tracker:
        watching.change(A, B)
        watching.change(A)
        assert taken(tracker) == [OwnerChanged(to=B, reason="joined")]


async def test_all_trackers_of_a_key_report_its_move() -> None:
    """U38."""
    watching = Watching()
    key = watching.key("a", then=[A, B], its="b")
    with (
        watching.tracking.open("kv", key, replicas=0) as one,
        watching.tracking.open("kv", key, replicas=0) as other,
    ):
        watching.change(A, B)
        assert taken(one) == taken(other) == [OwnerChanged(to=B, reason="joined")]


async def test_the_end_of_the_node_ends_every_tracker() -> None:
    """U39. A tracker that begins afterwards ends at once."""
    watching = Watching()
    with (
        watching.tracking.open("kv", "k", replicas=0) as one,
        watching.tracking.open("kv", "l", replicas=2) as other,
    ):
        watching.tracking.close()
        with watching.tracking.open("kv", "k", replicas=0) as late:
            closed = OwnerChanged(to=None, reason="closed")
            assert taken(one) == taken(other) == taken(late) == [closed]


async def test_a_tracker_reports_nothing_after_its_block() -> None:
    """U40."""
    watching = Watching()
    with watching.tracking.open("kv", watching.key("a", then=[A, B], its="b"), replicas=1) as tracker:
        pass
    watching.change(A, B)
    watching.tracking.close()
    assert taken(tracker) == []


async def test_the_reason_of_a_move_is_the_change_of_the_ring() -> None:
    heavier = member("b", weight=20)
    watching = Watching(A, B)
    with watching.tracking.open("kv", watching.key("a", then=[A, heavier], its="b"), replicas=0) as tracker:
        watching.change(A, heavier)
        assert taken(tracker) == [OwnerChanged(to=heavier, reason="rebalanced")]
    cordoned = member("a", weight=0)
    assert await _fate(cordoned, B) == [OwnerChanged(to=B, reason="cordoned")]
    assert await _fate(B) == [OwnerChanged(to=B, reason="left")]
    assert await _fate(member("b", "chat")) == [OwnerChanged(to=None, reason="left")]


async def _fate(*members: Member) -> list[object]:
    """Return what a tracker of a key of a reports when the members change from a and b to ``members``."""
    watching = Watching(A, B)
    with watching.tracking.open("kv", watching.key("a"), replicas=0) as tracker:
        watching.change(*members)
        return taken(tracker)


# ------------------------------------------------------------------------------------------------------- replicas


async def test_the_first_other_member_is_a_replica_and_a_new_one_takes_its_place() -> None:
    """U41."""
    watching = Watching()
    closer = watching.rings.ring("kv").with_nodes({"a": 1, "b": 1, "c": 1})
    key = next(key for key in _keys() if closer.owners(key, 3) == ("a", "c", "b"))
    with watching.tracking.open("kv", key, replicas=1) as tracker:
        assert taken(tracker) == []
        watching.change(A, B)
        assert taken(tracker) == [ReplicaChanged(new=B, old=None)]
        watching.change(A, B, C)
        assert taken(tracker) == [ReplicaChanged(new=C, old=B)]
        watching.change(A, B, C, member("d", "chat"))
        assert taken(tracker) == []


async def test_existing_replicas_are_reported_first() -> None:
    watching = Watching(A, B, C)
    with watching.tracking.open("kv", watching.key("a", "b", "c"), replicas=2) as tracker:
        assert taken(tracker) == [ReplicaChanged(new=B, old=None), ReplicaChanged(new=C, old=None)]


async def test_the_loss_of_the_last_replica_and_its_successor_are_reported() -> None:
    watching = Watching(A, B)
    with watching.tracking.open("kv", watching.key("a", "b"), replicas=1) as tracker:
        assert taken(tracker) == [ReplicaChanged(new=B, old=None)]
        watching.change(A)
        assert taken(tracker) == [ReplicaChanged(new=None, old=B)]
        watching.change(A, B)
        assert taken(tracker) == [ReplicaChanged(new=B, old=None)]


async def test_changes_between_two_reads_are_merged() -> None:
    watching = Watching(A, B)
    with watching.tracking.open("kv", watching.key("a", "b", then=[A, C], its="a"), replicas=1) as tracker:
        assert taken(tracker) == [ReplicaChanged(new=B, old=None)]
        watching.change(A)
        watching.change(A, C)
        assert taken(tracker) == [ReplicaChanged(new=C, old=B)]
        watching.change(A)
        watching.change(A, C)
        assert taken(tracker) == []


async def test_a_restarted_replica_is_reported_because_it_has_lost_its_copies() -> None:
    watching = Watching(A, B)
    again = member("b", generation=2)
    with watching.tracking.open("kv", watching.key("a", "b"), replicas=1) as tracker:
        assert taken(tracker) == [ReplicaChanged(new=B, old=None)]
        watching.change(A, again)
        assert taken(tracker) == [ReplicaChanged(new=again, old=B)]
        watching.change(A, member("b", generation=2, incarnation=5))
        assert taken(tracker) == []


async def test_a_tracker_without_replicas_reports_none() -> None:
    """U45, second half."""
    watching = Watching(A)
    with watching.tracking.open("kv", watching.key("a", then=[A, B], its="a"), replicas=0) as tracker:
        watching.change(A, B)
        assert taken(tracker) == []


async def test_a_move_replaces_all_unread_changes_of_replicas() -> None:
    """U46: the old owner gets the move and no change of replicas."""
    watching = Watching(A)
    with watching.tracking.open("kv", watching.key("a", then=[A, B], its="b"), replicas=1) as tracker:
        watching.change(A, B)
        assert taken(tracker) == [OwnerChanged(to=B, reason="joined")]


async def test_a_negative_number_of_replicas_is_refused() -> None:
    watching = Watching()
    with pytest.raises(ConfigError, match="replicas"), watching.tracking.open("kv", "k", replicas=-1):
        pass


@pytest.mark.slow
@given(st.lists(st.sets(st.sampled_from("bcdefg")), min_size=1, max_size=4), st.integers(0, 3), st.booleans())
def test_many_trackers_report_the_same_as_a_single_one(
    turns: list[set[str]], replicas: int, take_between: bool
) -> None:
    """Comparing two rings finds the same changes as looking up each key, restarts of members included."""

    async def heard_by(few: int | None) -> list[list[object]]:
        watching = Watching(A, B, C)
        keys = [key for key in (f"k{number}" for number in range(400)) if watching.owns(key)][:few]
        heard: list[list[object]] = [[] for _ in keys]
        with ExitStack() as stack:
            trackers = [stack.enter_context(watching.tracking.open("kv", key, replicas=replicas)) for key in keys]
            for number, names in enumerate(turns):
                watching.change(A, *(member(name, generation=1 + number // 2) for name in names))
                if take_between or number == len(turns) - 1:
                    for one, tracker in zip(heard, trackers, strict=True):
                        one += taken(tracker)
        return heard

    assert trio.run(heard_by, None)[:3] == trio.run(heard_by, 3)


# ------------------------------------------------------------------------------------------------------ iterating


async def test_an_iteration_waits_for_changes_and_ends_after_the_move() -> None:
    watching = Watching()
    told: list[object] = []

    async def listen() -> None:
        told.extend([each async for each in tracker])

    with watching.tracking.open("kv", watching.key("a", then=[A, B], its="b"), replicas=0) as tracker:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listen)
            await trio.testing.wait_all_tasks_blocked()
            watching.change(A, B)
    assert told == [OwnerChanged(to=B, reason="joined")]


# --------------------------------------------------------------------------------------------------- lost, gained


def range_events(old, new, name):
    return filter(None, range_events_in_slices(old, new, name))


async def test_lost_and_gained_ranges_are_merged_and_name_the_other_node() -> None:
    """R5, R8: more than ten ranges with 40 to 100 % of the ring, and the node regains what it lost."""
    rings = Rebalancer(Table(A), cluster="test", points=128)
    alone = rings.snapshot
    both = _turned(rings, A, B)
    (lost,) = range_events(alone, both, "a")
    assert isinstance(lost, RangesLost)
    assert (lost.service, len(lost.moves) > 10) == ("kv", True)
    assert all(0 <= move.start < move.end and (move.source, move.target) == ("a", "b") for move in lost.moves)
    assert all(both.rings["kv"].owner_at(move.end - 1) == "b" for move in lost.moves)
    assert 0.4 <= lost.share <= 1
    (taken_over,) = range_events(alone, both, "b")
    assert isinstance(taken_over, RangesGained)
    assert taken_over.moves == lost.moves
    (back,) = range_events(both, _turned(rings, A), "a")
    assert isinstance(back, RangesGained)
    assert back.share == pytest.approx(lost.share)
    assert [(move.start, move.end) for move in back.moves] == [(move.start, move.end) for move in lost.moves]


async def test_a_node_that_does_not_offer_a_service_gets_no_events_about_it() -> None:
    rings = Rebalancer(Table(A, member("b", "chat")), cluster="test")
    before = rings.snapshot
    after = _turned(rings, A, member("b", "chat"), member("c", "chat"))
    assert [event.service for event in range_events(before, after, "a")] == []
    assert [event.service for event in range_events(before, after, "b")] == ["chat"]
    with pytest.raises(StopIteration):
        next(range_events(after, after, "b"))


def _turned(rings: Rebalancer, *members: Member) -> RingSnapshot:
    rings.update(members)
    rings.flush()
    return rings.snapshot
