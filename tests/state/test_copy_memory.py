"""Memory of copies: what new and existing keys may use, and which keys make room for others."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from swimring.identity import Fence
from swimring.state import CopyFlag, KeyLimits, PutResult, ReplicaStore, StateCopy, StoredReminder

if TYPE_CHECKING:
    from collections.abc import Callable

COST = 1_000
"""Bytes that each copy of these tests takes."""


def copy(key: str, *, service: str = "cache", cost: int = COST, used_at: float = 0.0, sequence: int = 1) -> StateCopy:
    empty = StateCopy(
        state_key=(service, key.encode()),
        fence=Fence(1, "n1"),
        sequence=sequence,
        replicas=0,
        state=b"",
        used_at=used_at,
    )
    return StateCopy(
        state_key=empty.state_key,
        fence=empty.fence,
        sequence=sequence,
        replicas=0,
        state=bytes(cost - empty.cost),
        used_at=used_at,
    )


def store(
    copies: int, *limits: KeyLimits, close_unused: Callable[[StateCopy], float | None] = lambda _: None, **options: Any
) -> ReplicaStore:
    """Return a store with room for so many copies; the names of ``limits`` are those of their services."""
    by_service = {one.name: one for one in limits}
    return ReplicaStore(
        capacity=copies * COST, limits_of=lambda key: by_service.get(key[0]), close_unused=close_unused, **options
    )


def keys(held: ReplicaStore) -> str:
    return "".join(sorted(one.state_key[1].decode() for one in held))


def test_new_keys_may_use_fifteen_sixteenths_and_existing_ones_all_of_the_memory() -> None:
    held = store(16)
    for number in range(15):
        assert held.has_capacity(("cache", b"new"))
        held.put(copy(f"{number}"))
    assert not held.has_capacity(("cache", b"new"))
    assert held.put(copy("0", cost=2 * COST, sequence=2)) is PutResult.HELD
    assert held.put(copy("1", cost=COST + 1, sequence=2)) is PutResult.FULL


def test_a_state_that_would_be_lost_exceeds_the_bound() -> None:
    held = store(1)
    assert held.put(copy("a")) is PutResult.HELD
    assert held.put(copy("b")) is PutResult.FULL
    assert held.put(copy("b"), share=math.inf) is PutResult.HELD


def test_the_longest_unused_key_makes_room_first() -> None:
    held = store(4, KeyLimits("cache", evict=True, forget_after=1e6))
    for used_at, key in enumerate("abc"):
        held.put(copy(key, used_at=used_at))
    held.touch(("cache", b"a"), 5.0)
    held.put(copy("d", used_at=6.0))
    assert keys(held) == "acd"


def test_keys_are_evicted_in_the_order_of_use_whatever_service_they_belong_to() -> None:
    limits = [KeyLimits(name, evict=True, forget_after=1e4) for name in ("one", "two")]
    held = store(8, *limits)
    for number, key in enumerate("abcdefg"):
        held.put(copy(key, service=("one", "two")[number % 2], used_at=1000.0 * number))
    for key in "xyz":
        held.put(copy(key, service="one", used_at=9000.0))
    assert keys(held) == "defgxyz"


def test_deleted_keys_and_those_with_a_reminder_are_not_evicted() -> None:
    held = store(4, KeyLimits("cache", evict=True, forget_after=1e6))
    held.put(replace(copy("a"), reminders=(StoredReminder(name="renew", due=9.0),)))
    held.put(replace(copy("b"), flags=CopyFlag.DELETED))
    for used_at, key in enumerate("cdef"):
        held.put(copy(key, used_at=float(used_at)))
    assert keys(held) == "abf"


def test_no_service_loses_states_to_another_unless_they_may_be_evicted() -> None:
    held = store(4, KeyLimits("cache", evict=True, forget_after=1e6))
    for key in "ab":
        held.put(copy(key))
    for key in "cd":
        held.put(copy(key, service="kept"))
    assert keys(held) == "bcd"
    for key in "ef":
        assert held.put(copy(key, service="kept")) is PutResult.HELD
    assert held.put(copy("g")) is PutResult.FULL
    assert keys(held) == "cdef"


def test_keys_in_use_stay_and_count_as_used() -> None:
    held = store(
        4, KeyLimits("cache", evict=True, forget_after=1e6), close_unused=lambda one: in_use.get(one.state_key[1])
    )
    in_use = {b"a": 9.0, b"b": 9.0}
    for used_at, key in enumerate("abcd"):
        held.put(copy(key, used_at=used_at))
    assert keys(held) == "abd"
    in_use |= {b"d": 9.0, b"e": 9.0}
    assert held.put(copy("e", used_at=9.0)) is PutResult.HELD
    assert held.put(copy("f", used_at=9.0)) is PutResult.FULL
    in_use.clear()
    assert held.put(copy("f", used_at=9.0)) is PutResult.HELD
    assert keys(held) == "def"


@pytest.mark.parametrize("evict", [False, True])
def test_the_bound_of_one_service_concerns_no_other(*, evict: bool) -> None:
    held = store(100, KeyLimits("cache", memory=3_500, evict=evict, forget_after=1e6))
    for used_at, key in enumerate("abc"):
        held.put(copy(key, used_at=used_at))
        held.put(copy(key.upper(), service="other"))
    assert held.has_capacity(("other", b"d"))
    assert held.has_capacity(("cache", b"d")) is evict
    assert keys(held) == ("ABCbc" if evict else "ABCabc")
    node, cache = held.memory_uses
    assert (node.size, node.evictable, cache.size) == ((6 - evict) * COST, 2 * COST * evict, (3 - evict) * COST)
    assert (cache.name, cache.bound, cache.share) == ("cache", 3_500, 0.0 if evict else 3 * COST / 3_500)


def test_memory_is_reported_as_scarce_above_fifteen_sixteenths_until_an_eighth_is_free() -> None:
    reports = list[bool]()
    held = store(16, on_scarce=lambda: reports.append(held.is_scarce))
    for number in range(16):
        held.put(copy(f"{number}"))
        assert held.is_scarce is (number == 15)
    held.drop(("cache", b"0"))
    assert held.is_scarce
    held.drop(("cache", b"1"))
    held.drop(("cache", b"2"))
    assert reports == [True, False]


def test_a_key_that_is_used_while_ended_ones_are_dropped_stays() -> None:
    held = store(1_000, KeyLimits("cache", forget_after=80))
    for key in "abc":
        held.put(copy(key))
    drops, others = held.drop_ended(now=200), held.drop_ended(now=200)
    next(drops)
    held.put(copy("b", used_at=199, sequence=2))
    assert [*others, *drops]
    assert keys(held) == "b"


def test_the_search_for_ended_keys_yields_also_at_those_that_end_a_moment_later() -> None:
    held = store(1_000, KeyLimits("cache", forget_after=80))
    for key in "abc":
        held.put(copy(key, used_at=1))
    assert len([*held.drop_ended(now=100.5)]) == 3
    assert keys(held) == "abc"


@pytest.mark.slow
@pytest.mark.parametrize("evict", [False, True])
def test_many_keys_of_one_moment_share_no_large_table_and_all_end(evict) -> None:
    held = store(4_000, KeyLimits("cache", forget_after=80, evict=evict))
    for number in range(2_000):
        held.put(copy(str(number), used_at=50))
    [group] = held._memory._groups["cache"]
    [tables] = group.order._intervals.values()
    assert max(map(len, tables.values())) < 50
    assert (len([*held.drop_ended(now=150)]), len(held)) == (2_000, 0)


def test_keys_of_one_moment_are_evicted_in_the_order_of_arrival() -> None:
    held = store(200, KeyLimits("cache", forget_after=80, evict=True))
    copies = [copy(f"{number:03}", used_at=50) for number in range(500)]
    for one in copies:
        held.put(one)
    assert 100 < len(held) < 300
    assert [one for one in copies if held.get(one.state_key)] == copies[-len(held) :]


def test_a_copy_counts_as_missing_one_grace_period_after_its_key_has_ended() -> None:
    held = store(1, KeyLimits("cache", forget_after=80))
    assert not held.has_ended(copy("a", used_at=100), now=189)
    assert held.has_ended(copy("a", used_at=100), now=190)
