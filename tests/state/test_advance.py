"""The short step of a store leaves what the general one would."""

from __future__ import annotations

import random
from dataclasses import astuple, replace

import pytest

from swimring.identity import Fence
from swimring.state import CopyFlag, KeyLimits, PutResult, ReplicaStore, StateCopy, StoredReminder

LIMITS = KeyLimits("limited", memory=3_000, forget_after=100)


def any_copy(rng: random.Random, step: int) -> StateCopy:
    fence, sequence = Fence(1 + step // 40 + (rng.random() < 0.03), "a"), step % 40 + rng.choice([1, 1, 1, 0])
    is_deleted = rng.random() < 0.05
    return StateCopy(
        state_key=(rng.choice(["kv", "kv", "kv", "limited"]), rng.choice([b"k", b"other"])),
        fence=fence,
        sequence=sequence,
        replicas=1,
        state=b"" if is_deleted else bytes(rng.choice([1, 100, 1_500])),
        written=(fence, rng.randrange(sequence)) if sequence and rng.random() < 0.2 else None,
        flags=CopyFlag(is_deleted),
        used_at=step,
        answers=bytes(rng.randrange(50)),
        reminders=(StoredReminder(name="r", due=1),) if rng.random() < 0.05 else (),
        base=3,
        position=7,
    )


@pytest.mark.slow
def test_advance_stores_what_put_would_and_only_where_observers_have_nothing_to_do() -> None:
    rng, changes, advanced = random.Random(1), [], 0
    short, general = (
        ReplicaStore(capacity=5_000, limits_of=lambda key: LIMITS if key[0] == "limited" else None) for _ in range(2)
    )
    general.observe(lambda before, after: changes.append((before, after)))
    for step in range(3_000):
        copy = any_copy(rng, step)
        if rng.random() < 0.01:
            for store in (short, general):
                store.promise(copy.state_key, Fence(copy.fence.number, "b"))
        changes.clear()
        result = general.put(replace(copy))
        if short.advance(copy):
            advanced += 1
            ((before, after),) = changes
            assert result is PutResult.HELD
            assert not any(one.is_deleted or one.reminders for one in (before, after))
            assert before.last_write[0] == after.last_write[0]
        else:
            assert short.put(copy) is result
        assert [astuple(one) for one in short] == [astuple(one) for one in general]
        assert (short.memory_uses, short.is_scarce) == (general.memory_uses, general.is_scarce)
    assert advanced > 300


def test_a_copy_as_written_keeps_all_other_fields() -> None:
    copy = replace(any_copy(random.Random(1), 5), written=(Fence(1, "a"), 1))
    assert astuple(copy.as_written()) == astuple(replace(copy, written=None))


def test_a_copy_from_before_the_limits_of_its_service_counts_from_its_next_checkpoint() -> None:
    limits = {}
    store = ReplicaStore(limits_of=lambda key: limits.get(key[0]))
    first = StateCopy(state_key=("late", b"k"), fence=Fence(1, "a"), sequence=1, replicas=1, state=b"s")
    store.put(first)
    limits["late"] = LIMITS
    store.expect_limits("late")
    second = replace(first, sequence=2)
    assert not store.advance(second)
    store.put(second)
    assert store.memory_uses[1].size == second.cost
