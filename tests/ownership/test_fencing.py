"""Fences only grow, and a long pause of the process is detected."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring.errors import LocalProtocolError
from swimring.identity import Fence
from swimring.ownership.fencing import next_fence
from swimring.ownership.leases.pauses import PauseDetector


@given(seen=st.integers(0, 2**62), wall_ms=st.integers(0, 2**42))
def test_a_fence_is_greater_than_all_seen_ones_and_follows_the_wall_clock(seen: int, wall_ms: int) -> None:
    fence = next_fence(seen, "n1", wall_ms=wall_ms)
    assert fence.number > seen
    assert fence.number == max(seen + 1, wall_ms << 20)
    assert fence.owner == "n1"


def test_fences_are_compared_number_first_and_then_by_the_name_of_the_owner() -> None:
    assert Fence(1, "b") < Fence(2, "a")
    assert Fence(2, "a") < Fence(2, "b")


def test_a_fence_that_needs_64_bits_is_an_error() -> None:
    with pytest.raises(LocalProtocolError):
        next_fence(2**63 - 1, "n1", wall_ms=0)


def test_a_long_gap_between_heartbeats_is_one_pause() -> None:
    detector = PauseDetector(patience=2.0, now=100.0)
    detector.heartbeat(101.5)
    assert not detector.check(103.5)
    assert detector.check(103.6)
    assert not detector.check(103.7)
    assert detector.count == 1


def test_a_check_is_no_heartbeat() -> None:
    detector = PauseDetector(patience=2.0, now=100.0)
    assert not detector.check(101.9)
    assert detector.check(102.1)


def test_a_pause_is_unresolved_since_the_last_heartbeat_before_the_first_one() -> None:
    detector = PauseDetector(patience=2.0, now=100.0)
    assert detector.unresolved_since is None
    detector.heartbeat(101.0)
    assert detector.check(110.0)
    assert detector.check(120.0)
    assert detector.unresolved_since == 101.0


def test_a_fence_rises_after_the_clock_was_set_back() -> None:
    first = next_fence(0, "n2", wall_ms=2_000)
    assert next_fence(first.number, "n1", wall_ms=1_000).number > first.number
