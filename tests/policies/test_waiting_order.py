"""A line keeps its order until a place is wasted, and returns to it after one spell."""

import math

import pytest

from swimring.policies.waiting_order import WaitingOrder


def arrive(line, names, *, now, time=4):
    for name in names:
        line.add(name, deadline=now + time, now=now)


def waste(line, *, now, time=4):
    line.note_failure(began=now - time, waited=time / 2, deadline=now, now=now)


def served(line, *, now):
    return "".join(line.pop(now=now) for _ in range(len(line)))


@pytest.mark.parametrize(
    ("waited", "deadline", "order"),
    [
        pytest.param(1.1, 4, "cba", id="wasted"),
        pytest.param(2, 4.4, "cba", id="ended shortly before its deadline"),
        pytest.param(1, 4, "abc", id="the work was too slow"),
        pytest.param(3, 5, "abc", id="left early"),
        pytest.param(3, math.inf, "abc", id="no deadline"),
    ],
)
def test_only_a_wasted_place_changes_the_order(waited, deadline, order):
    line = WaitingOrder()
    arrive(line, "abxyc", now=3)
    line.remove("x")
    line.note_failure(began=0, waited=waited, deadline=deadline, now=4)
    line.remove("y")
    assert served(line, now=4) == order


@pytest.mark.parametrize(("time", "lasts"), [(4, 10), (30, 30)])
def test_after_the_spell_new_waiters_go_first_and_in_order(time, lasts):
    line = WaitingOrder()
    waste(line, now=0, time=time)
    arrive(line, "ab", now=lasts - 0.1)
    arrive(line, "cd", now=lasts)
    assert served(line, now=lasts) == "cdba"


@pytest.mark.parametrize(("now", "time", "order"), [(13, 4, "ab"), (14, 4, "ba"), (13, 9, "ba")])
def test_a_waiter_that_may_have_been_passed_over_begins_no_spell(now, time, order):
    line = WaitingOrder()
    waste(line, now=0)
    waste(line, now=now, time=time)
    arrive(line, "ab", now=now)
    assert served(line, now=now) == order


@pytest.mark.parametrize(("time", "now", "order"), [(8, 1, "cba"), (9, 1, "acb"), (math.inf, 1, "acb"), (4, 9, "acb")])
def test_a_patient_waiter_keeps_the_front(time, now, order):
    line = WaitingOrder()
    waste(line, now=0)
    arrive(line, "a", now=0, time=time)
    arrive(line, "bc", now=now)
    assert served(line, now=now) == order
