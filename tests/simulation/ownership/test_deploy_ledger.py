"""No orderly deploy loses an acknowledged write. `--seeds 200` runs the long sweep.

tests/support/deploys has the ledger, the operations, and what a seed draws.
"""

from collections import Counter
from dataclasses import replace

import pytest

from swimring.placement import ring_history
from tests.support.deploys.drawn import Plan, draw, play
from tests.support.state.ring_overflows import count_overflows
from tests.support.state.slow_transfers import count_parcels

EVERYTHING = Plan(
    nodes=2,
    replicas=0,
    fullness=0.5,
    drain_seconds=3,
    round_trip=0.01,
    restart_hold=0,
    idle=300,
    durable="none",
    extras=("reminders", "follower", "recipes", "changed class"),
    operations=("roll",),
)


@pytest.mark.three_cases
def test_a_drawn_deploy_breaks_no_promise(seed):
    plan = draw(seed)
    assert play(plan, seed) == [], plan


@pytest.mark.slow
@pytest.mark.costly
def test_a_drawn_deploy_with_thousands_of_resting_keys_breaks_no_promise(monkeypatch, seed):
    counts = Counter()
    count_parcels(monkeypatch, counts)
    plan = replace(draw(seed + 1), resting=1_000)  # the first plan is one of the dearest
    assert play(plan, seed) == [], plan
    assert counts["full parcels"] > 0, plan


@pytest.mark.costly
def test_a_drawn_deploy_breaks_no_promise_when_the_history_of_rings_overflows(monkeypatch, seed):
    monkeypatch.setattr(ring_history, "MAX_RINGS", 1)
    overflows = count_overflows(monkeypatch)
    plan = draw(seed + 2)
    assert play(plan, seed) == [], plan
    assert overflows.total() > 0, plan


@pytest.mark.parametrize("durable", ["none", "new"])
def test_a_roll_with_all_features_breaks_no_promise(durable):
    assert play(replace(EVERYTHING, durable=durable), 1) == []


def test_replicas_forget_the_markers_of_keys_that_were_read_after_their_move_into_the_storage():
    plan = replace(EVERYTHING, replicas=1, idle=5, durable="new", extras=(), operations=("roll", "roll"))
    assert play(plan, 1) == []
