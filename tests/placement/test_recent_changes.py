"""The walk along the widest ring covers every ring of the last minute, and the history knows when it is complete."""

import random
from dataclasses import replace

import pytest

from swimring.placement import RingHistory, RingSnapshot, ring_history
from swimring.ring import HashRing, ring_seed
from tests.support.state.ownership_nodes import member

EMPTY = HashRing.build({}, seed=ring_seed("test"), points=4)
EQUAL = {f"n{number}": 1 for number in range(20)}
KEYS = [f"k{number}" for number in range(30)]


def note(history, weights, *, now, zones=None, restarted=()):
    zones = zones or {}
    members = {}
    for name, weight in weights.items():
        one = member(name, weight)
        metadata = replace(one.metadata, zone=zones.get(name, ""))
        members[name] = replace(one, metadata=metadata, generation=1 + (name in restarted))
    ring = EMPTY.with_nodes(weights, zones=zones)
    history.note(RingSnapshot(sequence=1, version="v", members=members, offering={}, rings={"kv": ring}), now=now)
    return ring


@pytest.fixture
def history(monkeypatch):
    monkeypatch.setattr(ring_history, "MAX_RINGS", 2)
    history = RingHistory(now=0)
    note(history, EQUAL, now=0)
    return history


def check_walks(seed):
    rng = random.Random(seed)
    zones = {name: "a" if name in {"n0", "n19"} else "b" for name in EQUAL} if seed % 2 else {}
    history = RingHistory(now=0)
    steps = [EQUAL]
    rings = [note(history, EQUAL, now=0, zones=zones)]
    for second in range(100, 115):
        steps.append(steps[-1] | {f"n{rng.randrange(8)}": rng.choice([0, 1, 2, 8])})
        rings.append(note(history, steps[-1], now=second, zones=zones))
    # Other nodes learn the changes in another order.
    rings += [EMPTY.with_nodes({name: rng.choice(steps)[name] for name in EQUAL}, zones=zones) for _ in range(10)]
    for key in KEYS:
        walked = set(history.walk("kv", key, 1, now=159))
        assert all(walked.issuperset(ring.keepers_at(ring.position(key), 4)) for ring in rings)


def test_the_walk_has_the_keepers_of_every_ring_and_of_each_mix_of_them(seed):
    check_walks(seed)


def test_a_member_that_has_restarted_is_not_steady_for_a_minute(history):
    first = history.walk("kv", "k", 1, now=60)
    note(history, EQUAL, now=100, restarted=first[:2])
    assert [len(history.walk("kv", "k", 1, now=now)) for now in (159, 160)] == [6, 4]


def test_there_is_no_walk_without_a_whole_minute_or_enough_steady_members(history):
    assert history.walk("kv", "k", 1, now=59) is None
    history.doubt(now=100)
    assert (history.walk("kv", "k", 1, now=159), history.reaches_back("kv", now=159)) == (None, False)
    note(history, dict.fromkeys(EQUAL, 2) | {"n0": 1, "n1": 1, "n2": 1}, now=160)
    assert history.walk("kv", "k", 0, now=160)
    assert history.walk("kv", "k", 1, now=160) is None


def test_a_round_replaces_earlier_rings_until_the_history_overflows_and_the_partition_for_good(history):
    ring = note(history, EQUAL | {"n0": 8}, now=100)
    history.note_return(now=100)
    history.confirm("kv")
    assert all(history.holders("kv", key, 1) == ring.owners(key, 3) for key in KEYS)
    assert not history.reaches_back("kv", now=101)
    for weight, is_complete in [(2, True), (3, False)]:
        note(history, EQUAL | {"n0": weight}, now=100)
        assert (history.reaches_round("kv"), history.was_partitioned("kv", now=101)) == (is_complete, False)


@pytest.mark.parametrize(("now", "stays"), [(59, False), (60, True)])
def test_a_new_member_voids_a_round_in_the_first_minute(history, now, stays):
    history.confirm("kv")
    note(history, EQUAL | {"new": 1}, now=now)
    assert history.reaches_round("kv") is stays


def test_look_ups_by_range_equal_those_by_position(history):
    rings = [note(history, EQUAL | {"n0": weight}, now=1) for weight in (8, 0)]
    for key in map(str, range(300)):
        assert set(history.holders("kv", key, 0)) == {name for ring in rings for name in ring.owners(key, 2)}
