from __future__ import annotations

import math
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring import errors
from swimring.errors import CallError
from swimring.identity import NodeId
from swimring.policies import MAX_HOPS, Attempts, RetryPolicy, Send, Wait, safe_to_retry
from swimring.policies.retry import GiveUp

A, B, C = NodeId("a", 1), NodeId("b", 1), NodeId("c", 1)


class Dice(random.Random):
    """Dice that always fall on the ceiling."""

    def uniform(self, a: float, b: float) -> float:
        return b


def attempts_until(deadline: float = math.inf, policy: RetryPolicy | None = None) -> Attempts:
    return (policy or RetryPolicy()).attempts(deadline=deadline, rng=Dice())


def failed() -> errors.HandlerFailed:
    return errors.HandlerFailed(type_name="ValueError", message="no")


@pytest.mark.parametrize(
    ("error", "once", "if_idempotent"),
    [
        (errors.Unreachable("x"), True, True),
        (errors.NotOwner("x"), True, True),
        (errors.Draining("x"), True, True),
        (errors.Overloaded("x"), True, True),
        (errors.CircuitOpen("x"), True, True),
        (errors.ConnectionLost("x"), False, True),
        (errors.ConnectionLost("x", maybe_executed=False), True, True),
        (errors.StateMemoryFull("x"), False, False),
        (errors.TooManyStreams("x"), False, False),
        (errors.Overloaded("x", maybe_executed=True), False, False),
        (errors.StreamLost("x", offset=3), False, False),
        (errors.StreamReset("x", code=1), False, False),
        (errors.DeadlineExceeded("x"), False, False),
        (errors.NoSuchHandler("x"), False, False),
        (errors.InvalidRequest("x"), False, False),
        (failed(), False, False),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, CallError) else None,
)
def test_only_errors_after_which_a_retry_is_safe_are_retried(error: CallError, once: bool, if_idempotent: bool) -> None:
    assert safe_to_retry(error, idempotent=False) is once
    assert safe_to_retry(error, idempotent=True) is if_idempotent


def test_a_redirection_is_followed_at_once() -> None:
    attempts = attempts_until()
    assert attempts.consider(A, "v1", now=0) == Send(0)
    assert attempts.consider(B, "v2", now=0) == Send(1)
    assert attempts.count == 2


def test_a_round_calls_an_owner_once_for_each_version_of_the_ring() -> None:
    attempts = attempts_until()
    assert attempts.consider(A, "v1", now=0) == Send(0)
    assert isinstance(attempts.consider(A, "v1", now=0), Wait)
    assert attempts.count == 1


def test_an_owner_may_be_called_again_at_another_version_or_generation() -> None:
    attempts = attempts_until()
    assert attempts.consider(A, "v1", now=0) == Send(0)
    assert attempts.consider(A, "v2", now=0) == Send(1)
    assert attempts.consider(NodeId("a", 2), "v2", now=0) == Send(2)


def test_two_nodes_that_name_each_other_end_the_round_after_four_hops() -> None:
    attempts = attempts_until()
    for hop in range(MAX_HOPS):
        assert attempts.consider((A, B)[hop % 2], f"v{hop}", now=0) == Send(hop)
    assert isinstance(attempts.consider(A, "v9", now=0), Wait)


def test_an_owner_may_be_called_again_after_a_wait() -> None:
    attempts = attempts_until()
    assert attempts.consider(A, "v1", now=0) == Send(0)
    assert isinstance(attempts.consider(A, "v1", now=0), Wait)
    attempts.waited(ring_changed=False)
    assert attempts.consider(A, "v1", now=1) == Send(0)


def test_a_wait_that_ends_early_does_not_allow_the_old_version_again() -> None:
    attempts = attempts_until()
    assert attempts.consider(A, "v1", now=0) == Send(0)
    assert isinstance(attempts.consider(A, "v1", now=0), Wait)
    attempts.waited(ring_changed=True)
    assert isinstance(attempts.consider(A, "v1", now=0), Wait)
    assert attempts.consider(A, "v2", now=0) == Send(0)


def test_the_ceiling_doubles_from_round_to_round_up_to_the_cap() -> None:
    attempts, waits = attempts_until(), []
    for _ in range(8):
        assert attempts.consider(A, "v1", now=0) == Send(0)
        verdict = attempts.consider(A, "v1", now=0)
        assert isinstance(verdict, Wait)
        waits.append(verdict.until)
        attempts.waited(ring_changed=False)
    assert waits == pytest.approx([0.02, 0.04, 0.08, 0.16, 0.32, 0.64, 1.0, 1.0])
    assert RetryPolicy().ceiling(10_000) == 1.0


def test_a_change_of_the_ring_resets_the_back_off() -> None:
    attempts = attempts_until()
    for _ in range(8):
        attempts.waited(ring_changed=False)
    attempts.waited(ring_changed=True)
    assert attempts.consider(B, "v2", now=0) == Send(0)
    assert attempts.consider(B, "v2", now=0) == Wait(0.02)


@pytest.mark.slow
@given(st.integers(0, 2**32), st.integers(0, 20))
def test_a_back_off_is_uniform_between_zero_and_its_ceiling(seed: int, rounds: int) -> None:
    policy = RetryPolicy()
    attempts = policy.attempts(deadline=math.inf, rng=random.Random(seed))
    for _ in range(rounds):
        attempts.waited(ring_changed=False)
    verdict = attempts.consider(None, "v1", now=100)
    assert isinstance(verdict, Wait)
    assert 100 <= verdict.until <= 100 + policy.ceiling(rounds)


def test_a_wait_respects_retry_after() -> None:
    attempts = attempts_until()
    assert attempts.consider(A, "v1", now=0) == Send(0)
    attempts.failed(errors.Overloaded("busy", retry_after=3))
    assert attempts.consider(A, "v1", now=0) == Wait(3.02)


def test_maybe_executed_stays_true_after_one_such_attempt() -> None:
    attempts = attempts_until()
    attempts.failed(errors.ConnectionLost("gone"))
    attempts.failed(errors.Unreachable("not there"))
    assert attempts.maybe_executed
    assert isinstance(attempts.error, errors.Unreachable)


def test_a_call_waits_for_an_empty_ring() -> None:
    attempts = attempts_until()
    assert isinstance(attempts.consider(None, "v0", now=0), Wait)
    attempts.waited(ring_changed=True)
    assert attempts.consider(A, "v1", now=0) == Send(0)


def test_no_attempt_begins_right_before_the_deadline() -> None:
    attempts = attempts_until(deadline=10)
    assert attempts.consider(A, "v1", now=9.97) == Send(0)
    assert attempts.consider(A, "v1", now=9.99) == GiveUp()


def test_after_the_last_wait_only_a_new_ring_allows_an_attempt() -> None:
    for ring_changed, version, expected in ((True, "v2", Send(0)), (False, "v1", GiveUp())):
        attempts = attempts_until(deadline=10)
        assert attempts.consider(A, "v1", now=9.97) == Send(0)
        assert attempts.consider(A, "v1", now=9.97) == Wait(9.98)
        attempts.waited(ring_changed=ring_changed)
        assert attempts.consider(A, version, now=9.98) == expected


def test_every_call_with_a_deadline_ends() -> None:
    attempts, now = RetryPolicy().attempts(deadline=30, rng=random.Random(1)), 0.0
    while not isinstance(verdict := attempts.consider(C, "v1", now=now), GiveUp):
        if isinstance(verdict, Wait):
            now = verdict.until
            attempts.waited(ring_changed=False)
    assert 29.9 < now <= 30
    assert 40 < attempts.count < 120


def test_a_call_ends_before_a_third_node_if_two_have_died_under_it() -> None:
    attempts = attempts_until()
    for node in (A, B):
        assert attempts.unsettled(node) is None
        attempts.lost(errors.ConnectionLost("gone"), node)
    assert attempts.unsettled(C) == A
    attempts.settle(A, died=True)
    assert attempts.unsettled(C) == B
    attempts.settle(B, died=True)
    with pytest.raises(errors.NodesLost, match="a, b") as caught:
        attempts.unsettled(C)
    assert not safe_to_retry(caught.value, idempotent=True)


def test_a_lost_node_that_lives_does_not_count() -> None:
    attempts = attempts_until()
    for node in (A, B):
        attempts.lost(errors.ConnectionLost("gone"), node)
    attempts.settle(A, died=False)
    assert attempts.unsettled(C) is None


def test_a_lost_node_is_the_one_that_the_error_names() -> None:
    attempts, handed_on = attempts_until(), errors.ConnectionLost("gone")
    handed_on.lost_node = "c", 7, True
    attempts.lost(handed_on, A)
    attempts.lost(errors.OwnershipLost("moved"), A)
    attempts.lost(errors.ConnectionLost("gone"), B)
    assert attempts.unsettled(A) == B
