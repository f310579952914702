"""Which nodes may still hold a key: its owners and replicas by the recent rings."""

from __future__ import annotations

from dataclasses import replace
from types import MappingProxyType
from typing import TYPE_CHECKING

import pytest

from swimring.identity import Address
from swimring.placement.rebalancer import RingSnapshot
from swimring.placement.ring_history import MAX_RINGS, UNSETTLED, RingHistory
from swimring.ring import HashRing, ring_seed
from swimring.swim import Member, Metadata, ServingState, Status

if TYPE_CHECKING:
    from collections.abc import Sequence


def ring(*names: str) -> HashRing:
    return HashRing.build(dict.fromkeys(names, 1), seed=ring_seed("test"), points=16)


def member(name: str) -> Member:
    metadata = Metadata(services=("kv",)).with_serving_state(ServingState(stateful=True))
    address = Address("10.0.0.1", 7979)
    return Member(name=name, address=address, generation=1, incarnation=0, status=Status.ALIVE, metadata=metadata)


def snapshot(one: HashRing, *, stateful: Sequence[str] = ()) -> RingSnapshot:
    members = {name: member(name) for name in stateful}
    return RingSnapshot(sequence=1, version="v", members=members, offering={}, rings=MappingProxyType({"kv": one}))


def test_previous_owners_and_their_replicas_are_found() -> None:
    past = RingHistory(now=0.0)
    before, after = ring("a", "b", "c", "d", "e"), ring("a", "b", "c", "d", "e", "f", "g")
    past.note(snapshot(before), now=0.0)
    past.note(snapshot(after), now=1.0)
    for key in (f"k{number}" for number in range(50)):
        assert past.owners("kv", key)[0] == after.lookup(key)
        assert {before.lookup(key), after.lookup(key)} <= set(past.owners("kv", key))
        assert {*before.owners(key, 2), *after.owners(key, 2)} <= set(past.holders("kv", key, 1))


def test_a_node_that_knows_no_earlier_ring_asks_the_next_on_the_circle() -> None:
    past = RingHistory(now=0.0)
    with_us, before = ring("a", "b", "c", "new"), ring("a", "b", "c")
    past.note(snapshot(with_us), now=0.0)
    ours = [key for key in (f"k{number}" for number in range(100)) if with_us.lookup(key) == "new"]
    assert ours
    assert all(before.lookup(key) in past.owners("kv", key) for key in ours)


def test_nodes_that_join_at_once_find_the_nodes_that_held_state_before() -> None:
    many = [f"new{number}" for number in range(9)]
    with_all, before = ring("a", "b", "c", *many), ring("a", "b", "c")
    past = RingHistory(now=0.0)
    past.note(snapshot(with_all, stateful=("a", "b", "c")), now=0.0)
    for key in (f"k{number}" for number in range(100)):
        assert before.lookup(key) in past.owners("kv", key)
        assert set(before.owners(key, 2)) <= set(past.holders("kv", key, 1))
    past.note(snapshot(before), now=1.0)
    assert all(before.lookup(key) in past.owners("kv", key) for key in ("k1", "k2", "k3"))


def test_a_cluster_without_state_yields_no_additional_nodes() -> None:
    past, fresh = RingHistory(now=0.0), ring("a", "b", "c", "d", "e")
    past.note(snapshot(fresh), now=0.0)
    assert {len(past.owners("kv", f"k{number}")) for number in range(20)} == {2}
    assert {len(past.holders("kv", f"k{number}", 1)) for number in range(20)} == {3}


def test_the_number_of_rings_is_bounded() -> None:
    past = RingHistory(now=0.0)
    for number in range(3 * MAX_RINGS):
        past.note(snapshot(ring(f"old{number}")), now=0.0)
    assert len(past.holders("kv", "k", 0)) == MAX_RINGS


@pytest.mark.slow
def test_fewer_large_rings_are_remembered() -> None:
    past = RingHistory(now=0.0)
    large = {f"n{number}": 1.0 for number in range(1_000)}
    for number in range(20):
        one = HashRing.build({f"old{number}": 1.0, **large}, seed=ring_seed("test"), points=50)
        past.note(snapshot(one), now=float(number))
    assert not past.reaches_back("kv", now=UNSETTLED + 3.9)  # 16 of 50,050 points each
    assert past.reaches_back("kv", now=UNSETTLED + 4.1)


def test_repeated_rings_are_remembered_once() -> None:
    past, always = RingHistory(now=0.0), ring("a", "b", "c")
    for number in range(MAX_RINGS):
        past.note(snapshot(always), now=2.0 * number)
        past.note(snapshot(ring("a", "b", "c", f"d{number % 4}")), now=2.0 * number + 1)
    assert past.reaches_back("kv", now=2.0 * MAX_RINGS)  # five rings are all that there were
    for key in (f"k{number}" for number in range(50)):
        assert always.lookup(key) in past.owners("kv", key)
        assert {"a", "b", "c", "d0", "d1", "d2", "d3"} == set(past.holders("kv", key, 5))


def test_the_history_reports_whether_it_covers_the_last_minute() -> None:
    past = RingHistory(now=0.0)
    assert not past.reaches_back("kv", now=UNSETTLED)
    past.note(snapshot(ring("a")), now=10.0)
    assert not past.reaches_back("kv", now=UNSETTLED + 9.0)
    past.note(snapshot(ring("a", "b")), now=UNSETTLED)
    assert past.reaches_back("kv", now=UNSETTLED + 10.0)
    for number in range(MAX_RINGS - 1):
        past.note(snapshot(ring("a", f"b{number}")), now=UNSETTLED + 11.0)
    assert not past.reaches_back("kv", now=UNSETTLED + 12.0)


def test_recent_members_are_newcomers() -> None:
    past = RingHistory(now=0.0)
    past.note(snapshot(ring("a"), stateful=("a",)), now=0.0)
    past.note(snapshot(ring("a", "b"), stateful=("a", "b")), now=30.0)
    assert past.newcomers(now=30.0) == {"a", "b"}
    assert past.newcomers(now=UNSETTLED) == {"b"}
    past.note(snapshot(ring("a"), stateful=("a",)), now=UNSETTLED)
    assert past.newcomers(now=UNSETTLED) == set()


def test_a_member_that_appears_with_state_and_its_full_share_ends_a_partition() -> None:
    past = RingHistory(now=0.0)
    past.note(snapshot(ring("a", "b"), stateful=("a", "b")), now=0.0)
    past.note(snapshot(ring("a"), stateful=("a",)), now=10.0)
    assert not past.was_partitioned(now=70.0)
    past.note(snapshot(ring("a", "b"), stateful=("a", "b")), now=80.0)
    assert past.was_partitioned(now=80.0 + UNSETTLED - 0.1)
    assert not past.was_partitioned(now=80.0 + UNSETTLED)


def test_a_member_that_joins_ends_no_partition() -> None:
    past = RingHistory(now=0.0)
    past.note(snapshot(ring("a"), stateful=("a",)), now=0.0)
    for serving_state in (ServingState(), ServingState(share=4, stateful=True), ServingState(share=16, stateful=True)):
        new = replace(member("b"), metadata=Metadata(services=("kv",)).with_serving_state(serving_state))
        both = replace(snapshot(ring("a", "b")), members={"a": member("a"), "b": new})
        past.note(both, now=1.0)  # and then it takes all
        assert not past.was_partitioned(now=1.0)


def test_a_ring_is_settled_a_while_after_its_last_change() -> None:
    past = RingHistory(now=0.0)
    past.note(snapshot(ring("a")), now=0.0)
    assert past.is_unsettled("kv", now=UNSETTLED - 1)
    past.note(snapshot(ring("a")), now=UNSETTLED - 1)
    assert not past.is_unsettled("kv", now=UNSETTLED)
    past.note(snapshot(ring("a", "b")), now=100.0)
    assert past.is_unsettled("kv", now=101.0)
