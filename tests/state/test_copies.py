"""A copy travels whole, and nodes that know fewer items read it all the same."""

from __future__ import annotations

import sys
import tracemalloc
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring.codec import decode, encode
from swimring.errors import RemoteProtocolError
from swimring.identity import Fence
from swimring.state import MAX_FENCE, NO_STATE, CopyFlag, ReplicaStore, StateCopy, read_copy

pytestmark = pytest.mark.slow

fences = st.builds(Fence, st.integers(1, MAX_FENCE), st.text(min_size=1, max_size=8))
versions = st.tuples(fences, st.integers(0, MAX_FENCE))


def valid(copy: StateCopy) -> StateCopy:
    """Return ``copy`` with a last write that is not later, and without a state if it is a tombstone."""
    written = None if copy.written is None or copy.written >= copy.version else copy.written
    return replace(copy, written=written, state=NO_STATE if copy.is_deleted else copy.state)


copies = st.builds(
    StateCopy,
    state_key=st.tuples(st.text(max_size=8), st.binary(max_size=8)),
    fence=fences,
    sequence=st.integers(0, MAX_FENCE),
    replicas=st.integers(0, 16),
    state=st.binary(max_size=16),
    written=st.none() | versions,
    flags=st.sampled_from([CopyFlag(0), CopyFlag.DELETED, CopyFlag(1 << 20)]),
).map(valid)


@given(copies)
def test_a_copy_arrives_as_it_was_sent(copy: StateCopy) -> None:
    assert read_copy(decode(encode(copy.to_wire()))) == copy


@pytest.mark.slow
@given(copies, st.lists(st.integers(), max_size=2))
def test_items_of_later_versions_are_ignored(copy: StateCopy, more: list[int]) -> None:
    record = copy.to_wire()
    padded = [*record, *[None, []][len(record) - 7 :], *more] if more else record
    assert read_copy(padded) == copy


def test_a_plain_copy_has_the_seven_items_that_every_node_reads() -> None:
    copy = StateCopy(state_key=("s", b"k"), fence=Fence(7, "n1"), sequence=2, replicas=1, state=b"x")
    assert copy.to_wire() == ["s", b"k", 7, "n1", 2, 1, b"x"]


@pytest.mark.parametrize(
    "rest",
    [
        [1],
        [[]],
        [[7, "n1", 3]],
        [[8, "n1", 1]],
        [[0, "n", 1]],
        [[1, "n", True]],
        [None, 5],
        [None, ["x"]],
        [None, [-1]],
        [None, [True]],
    ],
)
def test_malformed_items_are_refused(rest: list[Any]) -> None:
    with pytest.raises(RemoteProtocolError):
        read_copy(["s", b"k", 7, "n1", 2, 1, b"x", *rest])


@pytest.mark.parametrize(
    "record",
    [
        None,
        [],
        ["counter", "text", 1, "n1", 1, 0, b""],
        ["counter", b"k", 0, "n1", 1, 0, b""],
        ["counter", b"k", 2**63, "n1", 1, 0, b""],
        ["counter", b"k", 1, "", 1, 0, b""],
        ["counter", b"k", 1, "n1", -1, 0, b""],
        ["counter", b"k", 1, "n1", 1, 17, b""],
        ["counter", b"k", True, "n1", 1, 0, b""],
        ["counter", b"k", 1, "n1", False, 0, b""],
        ["counter", b"k", 1, "n1", 1, True, b""],
        ["counter", bytes(1025), 1, "n1", 1, 0, b""],
        ["c" * 129, b"k", 1, "n1", 1, 0, b""],
        ["counter", b"k", 1, "n1", 1, 0, bytes(512 * 1024 + 1)],
    ],
)
def test_a_malformed_copy_is_refused(record: Any) -> None:
    with pytest.raises(RemoteProtocolError):
        read_copy(record)


@pytest.mark.slow
def test_a_copy_takes_about_as_much_memory_as_it_counts() -> None:
    class Ring:
        def position(self, key: bytes) -> int:
            return hash(key) & (2**63 - 1)

    def received(number: int) -> StateCopy:
        record = ["links", b"user:%06d" % number, 2**60 + 4096 * number, "node-3", 1, 2, b"x" * 100]
        return read_copy(decode(encode(record)), now=0.5 + number)

    store, count = ReplicaStore(), 20_000
    tracemalloc.start()
    try:
        for number in range(count):
            copy = received(number)
            store.put(copy)
            store.position(copy.state_key, Ring().position)
        taken = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    # A pair asks for 56 bytes, or for 64 on a Python whose tuples keep their hash. Either gets a block of 64, so the
    # difference that `tracemalloc` reports is no memory.
    pair = sys.getsizeof(copy.state_key)
    assert pair in {56, 64}
    taken -= count * (pair - 56)
    assert taken / store.size < 1.1
