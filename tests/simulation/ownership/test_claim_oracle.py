"""No key opens without the newest copy, or beside another lease. `--seeds 20` makes a sweep.

tests/support/claims has the oracle and the scenarios.
"""

from dataclasses import replace

import pytest

from swimring.ownership.replication import further_search
from swimring.ownership.replication.further_search import FurtherSearch, Gap
from swimring.testing import InvariantBroken
from tests.support.claims.drawn import draw, drawn, drawn_with_resting_keys
from tests.support.claims.scenarios import SCENARIOS
from tests.support.claims.stage import play
from tests.support.state.ring_overflows import count_overflows

pytestmark = pytest.mark.slow

FIXED = [name for name in SCENARIOS if not name.startswith("drawn")]
IN_EVERY_RUN = {"hold", "blind", "rezone", "stages", "deaf", "deaf_young"}
WITH_UNNOTICED_FAULTS = {"split", "pause", "meet", "merge", "blind", "dozed", "deaf", "deaf_young", "stages", "rested"}
"""Here an owner's view is out of date for a while, so that its search alone need not lead to every copy."""


def play_and_compare(scenario, seed):
    """Play a seed. If it fails, note whether it also fails when every claim asks all members."""
    try:
        return play(scenario, seed)
    except (InvariantBroken, ExceptionGroup) as miss:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(FurtherSearch, "gap", lambda _search, _service: Gap.OTHER_SIDE)
            try:
                play(scenario, seed)
            except (InvariantBroken, ExceptionGroup) as other:
                miss.add_note(f"It also fails if claims ask all members: {other!r}")
            else:
                miss.add_note("It passes if claims ask all members.")
        raise


@pytest.mark.costly
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in IN_EVERY_RUN else pytest.mark.release) for name in FIXED]
)
def test_no_claim_misses_a_copy_or_a_lease(name, seed):
    counts = play_and_compare(SCENARIOS[name], seed)
    assert counts["claimed"] >= 10
    assert counts["unnamed"] == 0 or name in WITH_UNNOTICED_FAULTS


def test_a_claim_asks_a_member_that_dies_and_returns_while_it_lasts():
    counts = play(drawn, 16)
    assert counts["claimed"] >= 10
    assert counts["full parcels"] > 0


def test_a_key_that_moves_behind_a_partition_begins_anew_once_its_known_holder_is_declared_dead():
    assert play(drawn_with_resting_keys, 146)["misses across a partition"] == 1


def test_keys_that_resume_from_rest_are_checked():
    assert play(SCENARIOS["rested"], 2)["resumed"] > 0


def test_no_claim_misses_anything_under_drawn_events(seed):
    print(draw(seed))  # noqa: T201 - pytest shows it after a failure
    assert play_and_compare(drawn, seed)["claimed"] >= 10


@pytest.mark.costly
def test_no_claim_misses_anything_while_full_parcels_move_resting_keys(seed):
    print(draw(seed))  # noqa: T201 - pytest shows it after a failure
    counts = play_and_compare(drawn_with_resting_keys, seed)
    assert counts["claimed"] >= 10
    assert counts["full parcels"] > 0


@pytest.mark.costly
def test_no_claim_misses_anything_after_the_early_rounds_of_a_large_service(monkeypatch, seed):
    monkeypatch.setattr(further_search, "MANY_MEMBERS", 8)
    monkeypatch.setattr(further_search, "RESTED_AFTER", 1.0)
    assert play_and_compare(drawn, seed)["claimed"] >= 10


@pytest.mark.costly
def test_no_claim_misses_anything_when_calls_hurry_the_rings_and_their_history_overflows(monkeypatch, seed):
    plan = replace(draw(seed), rings=1 + seed % 2, has_calls=True)
    monkeypatch.setattr("tests.support.claims.drawn.draw", lambda _seed: plan)
    overflows = count_overflows(monkeypatch)
    assert play_and_compare(drawn, seed)["claimed"] >= 10, plan
    assert overflows.total() > 0, plan
