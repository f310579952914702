"""The index of a listing has the held keys in the order of their sort keys, and what was dropped since a mark."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring.identity import Fence
from swimring.state import KeyIndex, ReplicaStore, StateCopy, key_at, key_index
from swimring.state.key_index import to_sort_key

pytestmark = pytest.mark.slow


def copy(key: bytes, number: int = 1, *, service: str = "kv") -> StateCopy:
    return StateCopy(state_key=(service, key), fence=Fence(number, "n1"), sequence=1, replicas=0, state=b"s")


def position(key: bytes) -> int:
    return int.from_bytes(key[:8].ljust(8, b"\0"), "big")


def indexed(store: ReplicaStore, expected: int = 1000) -> KeyIndex:
    index = KeyIndex("kv", position=position, expected=expected, cursor=7)
    store.observe(index.follow)
    return index


@pytest.mark.slow
@given(keys=st.sets(st.binary(min_size=1, max_size=10)), after=st.binary(max_size=10), expected=st.integers(0, 10**7))
def test_places_behind_a_place_come_in_order(keys: set[bytes], after: bytes, expected: int) -> None:
    store = ReplicaStore()
    index = indexed(store, min(expected, 100_000))
    for key in keys:
        store.put(copy(key))
    start = to_sort_key(position(after), after) if after else b""
    sort_keys = [sort_key for some in index.sort_keys_after(start) for sort_key in some]
    assert sort_keys == sorted(sort_key for key in keys if (sort_key := to_sort_key(position(key), key)) > start)
    assert {key_at(sort_key) for sort_key in sort_keys} <= keys


def test_dropped_copies_are_named_since_a_mark() -> None:
    store = ReplicaStore()
    index = indexed(store)
    for key in (b"a", b"b"):
        store.put(copy(key))
    store.put(copy(b"a", service="other"))
    store.drop(("other", b"a"))
    store.drop(("kv", b"a"))
    mark = index.cursor
    store.drop(("kv", b"b"))
    store.drop(("kv", b"c"))
    dropped = index.dropped_since(mark)
    assert dropped is not None
    assert [(key_at(sort_key), entry.is_held) for sort_key, entry in dropped.items()] == [(b"b", False)]
    assert len(index.dropped_since(7) or ()) == 2
    assert [sort_key for some in index.sort_keys_after(b"") for sort_key in some] == []


@pytest.mark.slow
def test_marks_of_an_earlier_index_and_forgotten_ones_are_refused() -> None:
    store = ReplicaStore()
    index = indexed(store)
    assert index.dropped_since(6) is None
    assert index.dropped_since(8) is None
    for number in range(key_index.MAX_DROPPED + 1):
        store.put(copy(b"k", number + 1))
        store.drop(("kv", b"k"))
    assert index.dropped_since(7) is None
    assert index.dropped_since(8) is not None
