"""A ready-made rule can be written with or without parentheses."""

import pytest
import trio

from swimring import ConfigError, Service
from swimring.testing import (
    InvariantBroken,
    SimCluster,
    acknowledged_survive,
    each_node_trusts_itself,
    incarnations_come_from_their_owner,
    nothing_leaks,
    one_owner_per_fence,
    open_sim_cluster,
    run_simulation,
    views_converge,
)

pytestmark = pytest.mark.slow

RULES = each_node_trusts_itself, incarnations_come_from_their_owner, nothing_leaks, one_owner_per_fence, views_converge


def test_each_rule_holds_in_both_forms():
    async def scenario():
        async with open_sim_cluster(rules=RULES) as cluster:
            cluster.check(*RULES, *(rule() for rule in RULES))
            await cluster.start(1, Service("shop"))
            await trio.sleep(61)  # `views_converge` looks only after a quiet minute
            cluster.check_once(RULES)

    run_simulation(scenario, seed=0)


def test_a_rule_without_parentheses_is_really_checked(monkeypatch):
    async def scenario():
        async with open_sim_cluster() as cluster:
            monkeypatch.setattr(SimCluster, "quiet_for", 60.0)
            monkeypatch.setattr(SimCluster, "disagreements", lambda cluster: ["n1 lacks n2"])
            with pytest.raises(InvariantBroken, match="n1 lacks n2"):
                cluster.check_once([views_converge])

    run_simulation(scenario, seed=0)


def test_a_rule_that_needs_arguments_names_them():
    async def scenario():
        async with open_sim_cluster() as cluster:
            with pytest.raises(ConfigError, match=r"acknowledged_survive\(load, survives\)"):
                cluster.check(acknowledged_survive)

    run_simulation(scenario, seed=0)
