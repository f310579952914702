"""The rule by which unwell services are withdrawn, alone and between nodes that learn of each other late."""

from __future__ import annotations

import heapq
import random
from typing import TYPE_CHECKING

import pytest

from swimring.policies import OfferStatus, Withdrawal, withdrawal
from swimring.policies.withdrawal import CALM, LONGEST_HOLD, SHORTEST_HOLD, SPREADS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

SPREAD = 1.0
OFFERED, UNWELL, WITHDRAWN = OfferStatus.OFFERED, OfferStatus.UNWELL, OfferStatus.WITHDRAWN


class Alone:
    """The rule on node ``a``, with the other nodes as a test sets them."""

    def __init__(self, *checks: str, **others: OfferStatus) -> None:
        self.rule = Withdrawal("shop", node="a", checks=checks or ("check",))
        self.others: Mapping[str, OfferStatus] = others
        self.now = 0.0

    def decide(self, *results: bool, check: str = "check", after: float = 0.0) -> OfferStatus:
        """Take in results, let time pass, and return the status that follows."""
        for healthy in results:
            self.rule.record(check, healthy=healthy)
        self.now += after
        self.rule.decide({**self.others, "a": self.rule.status}, spread=SPREAD, now=self.now)
        return self.rule.status


def test_a_service_is_unwell_after_three_failures_in_a_row() -> None:
    node = Alone(b=OFFERED)
    assert node.decide(False, False, True, False, False) is OFFERED
    assert node.rule.failing == ("check",)
    assert node.decide(False) is UNWELL


def test_it_is_withdrawn_after_more_than_twice_the_time_that_gossip_needs() -> None:
    node = Alone(b=OFFERED)
    node.decide(False, False, False)
    assert node.rule.due(spread=SPREAD) == SPREADS * SPREAD
    assert node.decide(False, after=2.4) is UNWELL
    assert node.decide(after=0.1) is WITHDRAWN


def test_two_successes_before_that_leave_it_in_place() -> None:
    node = Alone(b=OFFERED)
    node.decide(False, False, False)
    assert node.decide(True, after=1) is UNWELL
    assert node.decide(True, after=1) is OFFERED
    assert node.decide(after=1000) is OFFERED


def test_it_comes_back_after_two_successes_and_a_hold() -> None:
    node = Alone(b=OFFERED)
    node.decide(False, False, False)
    node.decide(after=2.5)
    assert node.decide(True, True, after=SHORTEST_HOLD - 1) is WITHDRAWN
    assert node.decide(False, True, after=10) is WITHDRAWN, "one failure in between starts the count again"
    assert node.decide(True) is OFFERED


def holds(node: Alone, *, pause: float) -> list[float]:
    """Return the seconds of each of eight withdrawals, with ``pause`` seconds between them."""
    found = []
    for _ in range(8):
        node.decide(False, False, False)
        assert node.decide(after=2.5) is WITHDRAWN
        began = node.now
        while node.decide(True, True, after=1) is WITHDRAWN:
            pass
        found.append(node.now - began)
        node.decide(after=pause)
    return found


def test_the_hold_doubles_with_each_withdrawal_and_ten_quiet_minutes_reset_it() -> None:
    assert holds(Alone(b=OFFERED), pause=30) == [10, 20, 40, 80, 160, 320, LONGEST_HOLD, LONGEST_HOLD]
    assert holds(Alone(b=OFFERED), pause=CALM) == [SHORTEST_HOLD] * 8


def test_each_check_has_to_succeed_twice_before_it_comes_back() -> None:
    node = Alone("stock", "mail", b=OFFERED)
    node.decide(False, False, False, check="stock")
    node.decide(after=2.5)
    node.decide(False, check="mail")
    assert node.decide(True, True, check="stock", after=SHORTEST_HOLD) is WITHDRAWN
    assert node.rule.failing == ("mail",)
    assert node.decide(True, True, check="mail") is OFFERED


def test_a_single_node_never_withdraws() -> None:
    node = Alone()
    node.decide(False, False, False)
    assert node.decide(after=1000) is UNWELL


def test_a_node_that_takes_no_calls_of_the_service_does_not_withdraw_it() -> None:
    node = Alone()
    node.decide(False, False, False)
    assert node.rule.decide({"b": OFFERED, "c": OFFERED}, spread=SPREAD, now=100) is None


@pytest.mark.parametrize(("others", "may"), [(1, 1), (2, 1), (4, 1), (5, 2), (8, 3)])
def test_a_third_of_the_nodes_is_withdrawn_at_most(others: int, may: int) -> None:
    for out in range(others + 1):
        statuses = [WITHDRAWN] * out + [OFFERED] * (others - out)
        node = Alone(**{f"n{number}": status for number, status in enumerate(statuses)})
        node.decide(False, False, False)
        assert node.decide(after=2.5) is (WITHDRAWN if out < may else UNWELL)


def test_a_withdrawn_node_offers_the_service_again_when_the_last_other_node_has_gone() -> None:
    node = Alone(b=OFFERED)
    node.decide(False, False, False)
    node.decide(after=2.5)
    node.others = {}
    assert node.decide(False) is UNWELL
    node.others = {"b": OFFERED}
    assert node.decide(False, after=1) is UNWELL, "the others have to learn of its return first"
    assert node.decide(False, after=1.5) is WITHDRAWN


# ------------------------------------------------------------------------------------------- nodes that learn late

EVERY = 5.0


def most_withdrawn(seed: int, *, nodes: int, fails: Callable[[random.Random, float], bool], seconds: float) -> int:
    """Return how many nodes have withdrawn at once at most. News of a node takes 0.35 to 1.05 s, different for each."""
    rng = random.Random(seed)
    names = [f"n{number}" for number in range(nodes)]
    rules = {name: Withdrawal("shop", node=name, checks=["check"]) for name in names}
    history = {name: [(0.0, OFFERED)] for name in names}
    events = [(rng.random() * EVERY, name, True) for name in names]  # when, which node, and whether it runs the check
    heapq.heapify(events)
    most = 0

    def seen_by(me: str, now: float) -> dict[str, OfferStatus]:
        return {
            name: next(
                status
                for at, status in reversed(history[name])
                if name == me or at == 0 or at <= now - rng.uniform(0.35, 1.05)
            )
            for name in names
        }

    while events[0][0] < seconds:
        now, name, is_check = heapq.heappop(events)
        rule = rules[name]
        if is_check:
            rule.record("check", healthy=not fails(rng, now))
            heapq.heappush(events, (now + EVERY, name, True))
        needs_view = rule.status is not OFFERED
        if rule.decide(seen_by(name, now) if needs_view else {}, spread=SPREAD, now=now) is not None:
            history[name].append((now, rule.status))
            heapq.heappush(events, (min(rule.due(spread=SPREAD), seconds), name, False))
            most = max(most, sum(rule.status is WITHDRAWN for rule in rules.values()))
    return most


def outage(_rng: random.Random, now: float) -> bool:
    """Every check fails for a while, as when all nodes need one database."""
    return 20 < now < 60


def flapping(rng: random.Random, _now: float) -> bool:
    """Half of the checks fail."""
    return rng.random() < 0.5


@pytest.mark.slow
@pytest.mark.parametrize("fails", [outage, flapping])
@pytest.mark.parametrize("nodes", [1, 2, 3, 4, 9])
def test_never_more_than_a_third_is_withdrawn_however_late_news_arrives(
    nodes: int, fails: Callable[[random.Random, float], bool]
) -> None:
    limit = 0 if nodes == 1 else max(1, nodes // 3)
    found = [most_withdrawn(seed, nodes=nodes, fails=fails, seconds=100) for seed in range(200)]
    assert max(found) == limit
    assert found.count(limit) > 100, "the rule is tried in most runs"


@pytest.mark.slow
def test_without_the_wait_more_than_a_third_is_withdrawn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(withdrawal, "SPREADS", 0)
    assert max(most_withdrawn(seed, nodes=9, fails=outage, seconds=60) for seed in range(50)) > 3
