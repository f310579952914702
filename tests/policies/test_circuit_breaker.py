"""A breaker opens after failures of several keys, and lets one probe pass after each pause."""

from __future__ import annotations

import random

import pytest

from swimring.policies import CircuitBreaker


def after(*outcomes):
    breaker = CircuitBreaker(window=5, failures=3, rng=random.Random(0))
    for key, failed in outcomes:
        breaker.end(is_probe=breaker.begin(now=0), failed=failed, key=key, now=0)
    return breaker


@pytest.mark.parametrize(
    ("outcomes", "is_open"),
    [
        ([("a", True), ("a", True), ("b", True)], True),
        ([(None, True)] * 3, True),
        ([("a", True), ("b", False)] * 9, False),
        ([("a", True), ("b", True), ("c", None)], False),
        ([("a", True), ("b", True), *[("c", False)] * 4, ("d", True)], False),
    ],
)
def test_it_opens_after_enough_recent_failures_of_two_keys(outcomes, is_open):
    assert after(*outcomes).is_open is is_open


def test_pauses_double_up_to_thirty_seconds_and_a_good_probe_closes_it():
    breaker, now = after(*[(None, True)] * 3), 0.0
    for pause in (0.5, 1, 2, 4, 8, 16, 30, 30):
        wait = breaker.wait(now=now)
        assert 0.75 * pause <= wait <= 1.25 * pause
        now += wait + 1e-9
        assert not breaker.wait(now=now)
        assert breaker.begin(now=now)
        assert breaker.wait(now=now)
        breaker.end(is_probe=True, failed=True, key=None, now=now)
    breaker.end(is_probe=breaker.begin(now=now + 60), failed=False, key=None, now=now + 60)
    assert not breaker.is_open


def test_a_probe_that_is_cancelled_leaves_its_place_to_the_next_call():
    breaker = after(*[(None, True)] * 3)
    breaker.end(is_probe=breaker.begin(now=1), failed=None, key=None, now=1)
    assert breaker.is_open
    assert not breaker.wait(now=1)
