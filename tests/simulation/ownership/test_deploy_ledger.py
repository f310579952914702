"""No orderly deploy loses an acknowledged write. `nox -s ledger` runs the long sweep.

tests/support/deploys has the ledger, the operations, and what a seed draws.
"""

from dataclasses import replace

import pytest

from swimring.node.operations.drain import Drainer
from tests.support.deploys.drawn import Plan, draw, play
from tests.support.suite.planted_source import plant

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


@pytest.mark.parametrize("durable", ["none", "new"])
def test_a_roll_with_all_features_breaks_no_promise(durable):
    assert play(replace(EVERYTHING, durable=durable), 1) == []


def test_the_ledger_finds_each_kind_of_loss_if_nodes_leave_without_a_drain(monkeypatch):
    plant(monkeypatch, Drainer.close, "await self.drain()", "pass")
    faults = "\n".join(play(EVERYTHING, 1))
    for kind in "has lost a write", "a recipe has lost", "the reminder of", "the follower of":
        assert kind in faults
