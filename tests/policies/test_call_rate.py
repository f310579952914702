"""A rate allows a burst, and then calls on schedule."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring import ConfigError, Rate
from swimring.policies import RateLimit, call_rate


def allows(limit, now, subject=b""):
    if limit.wait(subject, now=now):
        return False
    limit.count(subject, now=now)
    return True


@pytest.mark.parametrize(("rate", "burst"), [(Rate(100), 100), (Rate(0.1), 1), (Rate(3, burst=20), 20)])
def test_a_burst_passes_and_the_next_call_waits_exactly_one_interval(rate, burst):
    limit, now = RateLimit(rate), 123456.789
    assert sum(allows(limit, now) for _ in range(1000)) == burst
    wait = limit.wait(b"", now=now)
    assert wait == pytest.approx(1 / rate.calls, rel=1e-5)
    assert not allows(limit, now + 0.99 * wait)
    assert allows(limit, now + 1 / rate.calls)


@pytest.mark.slow
@given(st.lists(st.floats(0, 0.5), max_size=60), st.integers(1, 20), st.integers(1, 5))
def test_no_span_of_time_has_more_calls_than_the_rate_and_one_burst(pauses, calls, burst):
    limit, now, passed = RateLimit(Rate(calls, burst=burst)), 0.0, []
    for pause in pauses:
        now += pause
        if allows(limit, now):
            passed.append(now)
    for first, began in enumerate(passed):
        for count, ended in enumerate(passed[first:], 1):
            assert count <= burst + calls * (ended - began) + 1e-3


def test_subjects_are_keys_by_their_bytes_or_peers_or_the_whole_service():
    def subjects(per):
        limit = RateLimit(Rate(1, per=per))
        return len({limit.subject(peer=peer, key=key) for peer in "pq" for key in ("ä", "ä".encode(), "b", None)})

    assert [subjects(per) for per in ("key", "peer", "service")] == [3, 2, 1]


def test_a_full_table_forgets_the_subject_that_is_nearest_to_its_full_burst(monkeypatch):
    monkeypatch.setattr(call_rate, "MAX_SUBJECTS", 2)
    limit = RateLimit(Rate(1, per="key", burst=5))
    assert all(allows(limit, 0, key) for key in (b"a", b"a", b"a", b"b", b"b"))
    assert allows(limit, 1.5, b"c")
    assert (limit.forgotten, set(limit._due)) == (1, {b"a", b"c"})
    assert sum(allows(limit, 2, b"a") for _ in range(9)) == 4
    assert allows(limit, 2.5, b"d")
    assert limit.forgotten == 1


@pytest.mark.slow
def test_no_new_key_is_refused_for_the_rates_of_others_and_a_key_above_its_rate_stays_refused():
    limit = RateLimit(Rate(5 / 3600, per="key", burst=5))
    assert sum(allows(limit, 0, b"guessed") for _ in range(9)) == 5
    assert all(allows(limit, 1, b"%d" % number) for number in range(call_rate.MAX_SUBJECTS + 100))
    assert len(limit._due) == call_rate.MAX_SUBJECTS
    assert not allows(limit, 2, b"guessed")


def test_a_rate_of_zero_blocks():
    assert RateLimit(Rate(0)).wait(b"", now=0) == math.inf


@pytest.mark.parametrize(
    "wrong", [{"calls": -1}, {"calls": math.nan}, {"calls": "5"}, {"per": "second"}, {"burst": 0}, {"burst": 1.5}]
)
def test_a_wrong_rate_names_what_is_wrong(wrong):
    with pytest.raises(ConfigError, match="rate"):
        Rate(**{"calls": 1, **wrong})
