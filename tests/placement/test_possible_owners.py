"""The nodes that may have a key open, by the rings of any node, and the guess of a node that has just joined."""

import random
from dataclasses import replace

import pytest

from swimring.placement import RingHistory, RingSnapshot
from swimring.ring import HashRing, ring_seed
from swimring.swim import Phase, ServingState
from tests.support.state.ownership_nodes import member

EMPTY = HashRing.build({}, seed=ring_seed("test"), points=4)
KEYS = [f"k{number}" for number in range(60)]
WITHIN = 5


def node(name, *, started=0, weight=1, phase=Phase.SERVING):
    one = member(name, weight)
    metadata = replace(one.metadata, services=("kv",)).with_serving_state(ServingState(phase=phase))
    return replace(one, metadata=metadata, generation=1 + round(1000 * started))


def ring_of(members):
    return EMPTY.with_nodes({one.name: one.metadata.ring_weight for one in members})


def note(history, members, *, now):
    named = {one.name: one for one in members}
    snapshot = RingSnapshot(sequence=1, version="v", members=named, offering={}, rings={"kv": ring_of(members)})
    history.note(snapshot, now=now)


def joined(members, me="me"):
    history = RingHistory(me, now=0)
    note(history, members, now=0)
    return history


def owners(history, key, *, now):
    return history.possible_owners("kv", key, within=WITHIN, now=now)


def test_they_include_the_owner_by_each_mix_of_the_recent_rings(seed):
    dice = random.Random(seed)
    steps = [[node(f"n{number}") for number in range(8)]]
    history = joined(steps[0], me="n7")
    for step in range(10):
        members = list(steps[-1])
        number = dice.randrange(6)
        members[number] = node(f"n{number}", weight=dice.choice([0, 1, 4]))
        steps.append(members)
        note(history, members, now=100 + step / 10)
    for _ in range(20):
        mix = ring_of([dice.choice(steps)[number] for number in range(8)])
        assert all(mix.lookup(key) in owners(history, key, now=104) for key in KEYS)


@pytest.mark.parametrize(
    ("starts", "steady"),
    [
        ({"a": 0, "b": 30, "c": 99, "me": 100}, "ab"),
        ({"a": 90, "b": 90.9, "c": 99, "me": 100}, "ab"),
        ({"a": 100, "b": 100.5, "c": 100.9, "me": 100}, "abc"),
        ({"a": 300, "b": 400, "c": 400, "me": 100}, "a"),
    ],
    ids=["a minute older", "with the oldest", "a new cluster", "its own clock is behind"],
)
def test_a_new_node_stops_at_the_first_member_that_is_presumably_steady(starts, steady):
    history = joined([node(name, started=started) for name, started in starts.items()])
    for key in KEYS:
        *passed, last = owners(history, key, now=WITHIN - 1)
        assert last in steady
        assert not set(passed) & set(steady)
        assert len(owners(history, key, now=WITHIN + 1)) == 1


def test_an_old_member_that_restarts_is_not_presumed_steady():
    others = [node("b"), node("me", started=100)]
    history = joined([node("a"), *others])
    note(history, [node("a", started=101), *others], now=1)
    assert {owners(history, key, now=2)[-1] for key in KEYS} == {"b"}


@pytest.mark.parametrize("phase", [Phase.DRAINING, Phase.CORDONED])
@pytest.mark.parametrize("seen_at", [0, 100])
def test_a_member_that_no_ring_has_shown_is_asked_until_it_has_had_time_to_close(phase, seen_at):
    staying = [node("a"), node("me", started=100)]
    everyone = [*staying, node("b", phase=phase)]
    history = joined(staying if seen_at else everyone)
    note(history, everyone, now=seen_at)
    its_keys = [key for key in KEYS if ring_of([*staying, node("b")]).lookup(key) == "b"]
    assert {owners(history, key, now=seen_at + WITHIN - 1)[0] for key in its_keys} == {"b"}
    assert not any("b" in owners(history, key, now=seen_at + WITHIN + 1) for key in KEYS)
