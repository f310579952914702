"""Copies are replaced only by newer ones, and never by one below a promise."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring.identity import Fence
from swimring.state import PutResult, ReplicaStore, StateCopy
from swimring.state import replica_store as module

STATE_KEY = ("counter", b"k")


def copy(number: int, sequence: int = 1, *, owner: str = "n1", state: bytes = b"s", key: bytes = b"k") -> StateCopy:
    return StateCopy(state_key=("counter", key), fence=Fence(number, owner), sequence=sequence, replicas=1, state=state)


@pytest.mark.slow
@given(st.permutations([copy(number, sequence) for number in (3, 4) for sequence in (0, 1, 2)]))
def test_the_newest_copy_is_held_whatever_the_order_of_arrival(copies: list[StateCopy]) -> None:
    holdings = ReplicaStore()
    for one in copies:
        holdings.put(one)
    assert holdings.get(STATE_KEY) == copy(4, 2)


def test_the_later_last_write_wins_over_a_later_version() -> None:
    written = copy(3, 2)
    opened = replace(copy(5, 1, owner="n2", state=b"old"), written=copy(3, 1).version)
    for copies in permutations([written, opened]):
        store = ReplicaStore()
        for one in copies:
            store.put(one)
        if copies[0] is written:
            assert store.get(STATE_KEY) == written
            assert store.promised(STATE_KEY) == opened.fence, "the later fence binds all the same"
        else:
            assert store.get(STATE_KEY) == opened, "nothing is accepted below a promised fence"
            assert store.put(replace(opened, fence=Fence(6, "n1"), state=b"s", written=written.version)) == 0
            assert store.get(STATE_KEY) != opened


def test_a_checkpoint_counts_as_written_once_it_is_confirmed() -> None:
    store = ReplicaStore()
    begun = replace(copy(3, 2), written=copy(3, 1).version)
    store.put(begun)
    store.confirm_write(begun)
    assert store.get(STATE_KEY) == copy(3, 2)
    later = replace(copy(3, 4), written=copy(3, 2).version)
    store.put(later)
    store.confirm_write(copy(3, 3))
    assert store.get(STATE_KEY) == replace(later, written=copy(3, 3).version)


def test_copies_below_a_promise_are_refused_and_held_ones_stay() -> None:
    holdings = ReplicaStore()
    holdings.put(copy(3))
    assert holdings.promise(STATE_KEY, Fence(5, "n2"))
    assert holdings.put(copy(3, 2)) is PutResult.FENCED
    assert holdings.put(copy(5, owner="n1")) is PutResult.FENCED
    assert holdings.get(STATE_KEY) == copy(3)
    assert holdings.put(copy(5, owner="n2")) is PutResult.HELD


def test_a_promise_is_made_once_and_never_below_a_greater_one() -> None:
    holdings = ReplicaStore()
    assert holdings.promise(STATE_KEY, Fence(5, "n2"))
    assert not holdings.promise(STATE_KEY, Fence(5, "n2"))
    assert not holdings.promise(STATE_KEY, Fence(5, "n1"))
    assert holdings.promised(STATE_KEY) == Fence(5, "n2")


def test_a_dropped_copy_remains_a_promise() -> None:
    holdings = ReplicaStore()
    holdings.put(copy(5))
    holdings.drop(STATE_KEY)
    assert holdings.put(copy(4)) is PutResult.FENCED
    assert (len(holdings), holdings.size) == (0, 0)


def test_a_full_store_accepts_only_copies_no_larger_than_the_replaced_one() -> None:
    one = copy(1, state=bytes(1000))
    holdings = ReplicaStore(capacity=one.cost + 100)
    assert holdings.put(one) is PutResult.HELD
    assert holdings.put(copy(1, key=b"other")) is PutResult.FULL
    assert holdings.put(copy(1, 2, state=bytes(1101))) is PutResult.FULL
    assert holdings.put(copy(1, 2, state=bytes(1000))) is PutResult.HELD
    assert holdings.size == one.cost


def test_promises_without_a_copy_are_bounded_and_the_oldest_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_PROMISES", 2)
    holdings = ReplicaStore()
    for key in (b"a", b"b", b"c"):
        holdings.promise(("counter", key), Fence(7, "n1"))
    assert [holdings.promised(("counter", key)).number for key in (b"a", b"b", b"c")] == [0, 7, 7]
