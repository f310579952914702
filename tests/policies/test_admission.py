"""A line refuses only after its calls have been late, and callers and keys are served in round robin."""

from __future__ import annotations

import math
from collections import Counter

import pytest

from swimring.policies import AdmissionQueue, HandlerLoad, OverloadProof


def proven(time=1.0):
    proof = OverloadProof()
    assert proof.refuses(waited=0.9 * time, time=time, now=0)
    return proof


def test_a_line_whose_calls_are_in_time_refuses_none():
    proof = OverloadProof()
    assert not any(proof.refuses(waited=waited, time=60, now=waited) for waited in range(54))
    assert not proof.refuses(waited=1e9, time=math.inf, now=1e9)


@pytest.mark.parametrize(
    ("waited", "time", "now", "refused"),
    [
        (0.5, 1, 1, False),
        (0.51, 1, 1, True),
        (0.8, 1, 9.9, True),
        (0.8, 1, 10, False),
        (1.1, 2, 1, True),
        (2, 2.5, 1, False),
        (50, math.inf, 1, False),
    ],
)
def test_a_proof_refuses_similar_calls_beyond_half_of_their_time_for_ten_seconds(waited, time, now, refused):
    assert proven().refuses(waited=waited, time=time, now=now) is refused


def test_refusals_and_late_calls_do_not_prolong_a_proof():
    proof = proven()
    assert all(proof.refuses(waited=0.95, time=1, now=now) for now in range(10))
    assert not proof.refuses(waited=0.8, time=1, now=10)


def test_callers_that_leave_prove_overload_for_calls_like_theirs():
    proof = OverloadProof()
    for _ in range(2):
        proof.cancelled(waited=1, time=math.inf, now=-0.5)
    assert not proof.refuses(waited=0.9, time=math.inf, now=0)
    proof.cancelled(waited=1, time=math.inf, now=0)
    assert proof.refuses(waited=0.6, time=math.inf, now=1)
    assert not proof.refuses(waited=0.4, time=math.inf, now=1)
    assert not proof.refuses(waited=10, time=60, now=1)
    assert proof.retry_after(time=math.inf, spread=0, now=1) == 0.5
    assert not proof.refuses(waited=0.6, time=math.inf, now=10)


def test_callers_that_leave_at_one_moment_prove_nothing():
    proof = OverloadProof()
    for _ in range(10):
        proof.cancelled(waited=0.15, time=30, now=0)
    assert not proof.refuses(waited=0.15, time=30, now=0)


def test_one_later_departure_confirms_many_at_one_moment():
    proof = OverloadProof()
    for _ in range(3):
        proof.cancelled(waited=1, time=30, now=0)
    assert not any(proof.refuses(waited=0.99, time=30, now=0.5) for _ in range(50))
    proof.cancelled(waited=1, time=30, now=0.6)
    assert proof.refuses(waited=0.6, time=30, now=0.6)


def test_three_calls_that_outlast_those_who_leave_end_their_patience():
    proof = OverloadProof()
    for now in range(3):
        proof.cancelled(waited=1, time=30, now=now)
    for _ in range(3):
        assert proof.refuses(waited=0.6, time=30, now=2)
        assert not proof.refuses(waited=1.3, time=30, now=2)
    assert not proof.refuses(waited=0.6, time=30, now=2)


def test_rare_and_early_cancellations_prove_nothing():
    proof = OverloadProof()
    for number in range(1000):
        proof.cancelled(waited=0.09, time=math.inf, now=0)
        if number % 20 == 0:
            proof.cancelled(waited=1, time=math.inf, now=0)
        assert not proof.refuses(waited=5, time=math.inf, now=0)


def test_lines_get_equal_time_whatever_their_calls_cost():
    queue, spent = AdmissionQueue(), Counter()
    costs = {("a", "one"): 0.01, ("a", "two"): 0.0005, ("b", "one"): 0.002}
    for (service, caller), cost in costs.items():
        for _ in range(3000):
            queue.put((service, caller, cost), service=service, caller=caller, key="k")
    while spent.total() < 3:
        (service, caller, cost), line, _ = queue.pop()
        line.charge(cost)
        spent[service, caller] += cost
    assert list(spent.values()) == pytest.approx([1, 1, 1], abs=0.02)


def test_keys_are_served_in_round_robin_and_the_calls_of_a_key_keep_their_order():
    queue = AdmissionQueue()
    for call in ("a1", "a2", "a3", "b1", "-1", "-2", "b2"):
        queue.put(call, service="s", caller="c", key=None if call[0] == "-" else call[0])
    popped = [queue.pop()[::2] for _ in range(7)]
    assert popped == [("a1", 2), ("b1", 1), ("-1", 0), ("-2", 0), ("a2", 1), ("b2", 0), ("a3", 0)]
    assert queue.size == 0


def test_lines_of_callers_that_are_gone_are_dropped():
    queue = AdmissionQueue()
    for number in range(5000):
        queue.put(number, service="s", caller=str(number), key=None)
        queue.pop()
    assert len(queue._lines) <= 1025


def handler_with(durations, *, rate=100):
    load = HandlerLoad()
    for took in durations:
        load.answered(ahead=max(1, round(rate * took)), took=took)
    return load


def test_a_queue_inside_a_handler_is_bounded_by_its_rate_and_half_of_the_time():
    load = handler_with([number / 100 for number in range(1, 100)])
    assert load.unanswered(ahead=300, took=1, time=1, cancelled=False, now=0)
    load.in_flight = 49
    assert not load.refuses(time=1, now=5)
    load.in_flight = 51
    assert load.refuses(time=1, now=5)
    assert not load.refuses(time=10, now=5)
    assert load.until == 15


@pytest.mark.parametrize(
    "durations",
    [[0.6] * 100, [0.01] * 100, [0.01, 0.9] * 50, []],
    ids=["always slow", "hangs at once", "long poll", "never answers"],
)
def test_a_missed_deadline_without_a_growing_queue_proves_nothing(durations):
    assert not handler_with(durations).unanswered(ahead=300, took=1, time=1, cancelled=False, now=0)


def test_answers_that_are_slow_with_few_calls_in_flight_prove_no_queue():
    load = handler_with([0.01])
    for ahead in range(1, 100):
        load.answered(ahead=ahead, took=0.8)
    assert not load.unanswered(ahead=100, took=1, time=1, cancelled=False, now=0)


def test_a_bound_ends_when_fewer_calls_bring_no_quicker_answers():
    load = handler_with([number / 100 for number in range(1, 100)])
    assert load.unanswered(ahead=300, took=1, time=1, cancelled=False, now=0)
    for ahead in [*range(50, 0, -1)] * 2:
        load.answered(ahead=ahead, took=0.9)
    load.in_flight = 60
    assert not load.refuses(time=1, now=5)
    assert load.until == 10


def test_a_bound_that_is_too_low_to_cure_anything_ends_the_proof():
    load = handler_with([0.01, 0.4] + [0.9] * 50, rate=10)
    assert load.unanswered(ahead=9, took=1, time=1, cancelled=False, now=0)
    load.in_flight = 16
    assert not load.refuses(time=1, now=1)
    assert load.until == 1
