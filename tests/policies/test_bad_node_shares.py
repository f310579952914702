"""The share of the calls without a key that a bad node gets, in a model of events around the real `NodeChoice`."""

import heapq
import random
from dataclasses import dataclass

import pytest

from swimring.policies import NodeChoice

pytestmark = pytest.mark.slow

WEIGHTS = {"2 equal": [1, 1], "3 equal": [1] * 3, "10 equal": [1] * 10, "9:1": [9, 1], "99:1": [99, 1]}
"""The last node is the bad one."""
SECONDS_BY_RATE = {2: 600, 20: 120, 200: 20}
AT_ONCE = 0.001


@dataclass
class Trouble:
    """How the nodes behave, and the bound of the bad one: in percent of the calls, or times its share of the weight."""

    ends_at_once: str | None = None
    slower: float = 1
    latency: float = 0.05
    sigma: float = 0.25
    deadline: float = 2
    all_fail: float = 0
    is_alone_in_zone: bool = False
    percent: float = 0
    percent_of_two: float = 0
    times_weight: float = 0

    def attempt(self, rng, *, is_bad):
        took = self.latency * rng.lognormvariate(0, self.sigma) * (self.slower if is_bad else 1)
        if self.all_fail and rng.random() < self.all_fail:
            return AT_ONCE, "fault"
        if is_bad and self.ends_at_once:
            return AT_ONCE, self.ends_at_once
        return (took, "answer") if took <= self.deadline else (self.deadline, "late")

    def bound(self, weights):
        if weights == [1, 1] and self.percent_of_two:
            return self.percent_of_two
        return self.percent or 100 * self.times_weight * weights[-1] / sum(weights)


TROUBLES = {
    "fails fast": Trouble("fault", percent=3),
    "fails fast beside 2 s": Trouble("fault", latency=2, deadline=10, percent=3),
    "KeyError": Trouble("unclear", percent=3, percent_of_two=55),
    "wrong and fast": Trouble("answer", times_weight=1.2),
    "wrong and fast beside lognormal": Trouble("answer", sigma=1, times_weight=1.2, percent_of_two=75),
    "10 times slower": Trouble(slower=10, percent=10, percent_of_two=55),
    "30 times slower": Trouble(slower=30, percent=5, percent_of_two=20),
    "hangs": Trouble(slower=1e9, percent=3),
    "healthy and lognormal": Trouble(sigma=1, times_weight=1.2),
    "all fail 2 %": Trouble(all_fail=0.02, times_weight=1.3),
    "all fail always": Trouble(all_fail=1, times_weight=1.2),
    "wrong and alone in the zone": Trouble("answer", is_alone_in_zone=True, times_weight=1.2),
}


def percent_at_bad_node(trouble, weights, rate, seed):
    """Make calls at random moments. The last node turns bad at time 0, after ten healthy seconds."""
    rng, choice, in_flight, chosen = random.Random(seed), NodeChoice(), [], []
    bad = len(weights) - 1
    nodes = [(at, "near" if at == bad else "far") for at in range(len(weights))]
    caller = {"zone": "near" if trouble.is_alone_in_zone else "", "weights": weights if max(weights) > 1 else None}
    now, rotation = -10, rng.randrange(65536)
    while now < SECONDS_BY_RATE[rate]:
        now += rng.expovariate(rate)
        rotation += 1
        while in_flight and in_flight[0][0] <= now:
            ended, node, took, outcome = heapq.heappop(in_flight)
            choice.cost_of("s", node).end(outcome, took=took, now=ended)
        [node, *_], _ = choice.order("s", nodes, rotation=rotation, now=now, **caller)
        took, outcome = trouble.attempt(rng, is_bad=node == bad and now > 0)
        choice.cost_of("s", node).begin()
        heapq.heappush(in_flight, (now + took, node, took, outcome))
        if now > 0:
            chosen.append(node)
    return 100 * chosen.count(bad) / len(chosen)


def check_share(trouble, weights, seed=0):
    for rate in SECONDS_BY_RATE:
        assert percent_at_bad_node(TROUBLES[trouble], weights, rate, seed) <= TROUBLES[trouble].bound(weights), rate


@pytest.mark.costly
@pytest.mark.parametrize(
    ("trouble", "nodes"),
    # A node of full weight that is alone in a zone gets the calls of that zone.
    [(name, nodes) for name, one in TROUBLES.items() for nodes in WEIGHTS if not one.is_alone_in_zone or ":" in nodes],
)
def test_a_bad_node_gets_at_most_its_bound(trouble, nodes, seed):
    check_share(trouble, WEIGHTS[nodes], seed)


def test_a_third_of_the_weight_always_stays_in_use():
    rng = random.Random(1)
    for _ in range(500):
        weights = rng.choices([1, 2, 5], k=rng.randint(2, 6))
        nodes, choice = [(at, "") for at in range(len(weights))], NodeChoice()
        for node, _zone in nodes:
            cost, outcome = choice.cost_of("s", node), rng.choice(["answer", "unclear", "fault", "late"])
            took = rng.choice([0.001, 0.1, 10])
            for _ in range(rng.choice([1, 4, 20])):
                cost.begin()
                cost.end(outcome, took=took, now=0)
            for _ in range(rng.choice([0, 5])):
                cost.begin()
        used = {choice.order("s", nodes, rotation=at, zone="", now=0, weights=weights)[0][0] for at in range(40)}
        assert 3 * sum(weights[node] for node in used) >= sum(weights)
