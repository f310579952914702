"""Whom to probe, how long to wait, what it means."""

from __future__ import annotations

import itertools
import random

import pytest

from swimring.swim import (
    Membership,
    ProbeOrder,
    Profile,
    RoundTrips,
    Rumour,
    Status,
    evaluate_probe,
    suspects_to_confirm,
)
from tests.support.membership.members import member, membership

NAMES = [f"n{number}" for number in range(10)]


def order(seed: int = 1) -> ProbeOrder:
    probes = ProbeOrder(random.Random(seed))
    for name in NAMES:
        probes.add(name)
    return probes


def wanted(_name: str) -> bool:
    return True


def test_each_round_probes_every_member_once_in_a_new_order() -> None:
    probes = order()
    rounds = [[probes.take(wanted) for _ in NAMES] for _ in range(5)]
    assert all(sorted(map(str, each)) == NAMES for each in rounds)
    assert len({tuple(each) for each in rounds}) == 5


@pytest.mark.parametrize("dice", range(20))
def test_two_probes_of_a_member_are_less_than_two_rounds_apart(dice: int) -> None:
    probes = order(dice)
    taken = [probes.take(wanted) for _ in range(100)]
    for name in NAMES:
        places = [place for place, each in enumerate(taken) if each == name]
        assert max(after - before for before, after in itertools.pairwise(places)) <= 2 * len(NAMES) - 1


@pytest.mark.parametrize("dice", range(20))
def test_a_new_member_does_not_cause_a_second_probe_in_a_round(dice: int) -> None:
    probes = order(dice)
    taken = [probes.take(wanted) for _ in range(5)]
    probes.add("new")
    probes.add("new")
    while len(taken) < 10 or "new" not in taken:
        taken.append(probes.take(wanted))
        if len(taken) > 30:
            break
    assert len(set(taken[:10])) == len(taken[:10])
    assert "new" in taken


def test_a_new_member_comes_at_any_place_of_the_round_and_not_always_last() -> None:
    places = set()
    for dice in range(100):
        probes = order(dice)
        for _ in range(5):
            probes.take(wanted)
        probes.add("new")
        left = [probes.take(wanted) for _ in range(6)]
        places.add(left.index("new") if "new" in left else None)
    assert places == {0, 1, 2, 3, 4, 5, None}, "None: in the part that is done, so it waits for the next round"


def test_unwanted_names_are_skipped_and_unknown_ones_removed() -> None:
    probes = order()
    assert {probes.take(lambda name: name in {"n3", "n7"}) for _ in range(10)} == {"n3", "n7"}
    probes.keep(lambda name: name == "n4")
    assert [probes.take(wanted) for _ in range(3)] == ["n4", "n4", "n4"]
    assert probes.take(lambda _name: False) is None
    assert ProbeOrder(random.Random(1)).take(wanted) is None


def test_the_ping_timeout_adapts_to_recent_round_trips_within_bounds() -> None:
    trips = RoundTrips(Profile.lan())
    assert trips.ping_timeout == 0.5
    for _ in range(9):
        trips.add(0.001)
    assert trips.ping_timeout == 0.5
    trips.add(0.001)
    assert trips.ping_timeout == 0.02
    trips.add(0.03)
    assert trips.ping_timeout == pytest.approx(0.09)
    trips.add(3.0)
    assert trips.ping_timeout == 0.5
    for _ in range(100):
        trips.add(0.01)
    assert trips.ping_timeout == pytest.approx(0.03)


@pytest.mark.parametrize(
    ("answered", "asked", "nacked", "late", "accuse", "health"),
    [
        (True, [], [], False, False, -1),
        (True, ["a"], [], True, False, 0),
        (False, [], [], False, True, 1),
        (False, ["a", "b"], ["a", "b"], False, True, 0),
        (False, ["a", "b"], ["a"], False, True, 1),
        (False, ["a", "b"], [], False, True, 1),
        (False, ["a"], ["a"], True, False, 0),
    ],
)
def test_the_verdict_of_a_round(
    answered: bool, asked: list[str], nacked: list[str], late: bool, accuse: bool, health: int
) -> None:
    verdict = evaluate_probe(answered=answered, asked=asked, nacked=nacked, late=late)
    assert (verdict.accuse, verdict.health) == (accuse, health)


# ------------------------------------------------------------------------------------------ suspects before their turn

LAN = Profile.lan()


def suspecting(*suspects: str, accuser: str = "other0", others: int = 9) -> Membership:
    """Members other0, other1, ... and ourselves, "other5-me", with these suspects."""
    believes = membership("other5-me", others=others)
    for name in suspects:
        record = believes.get(name)
        assert record is not None
        believes.apply(Rumour(member=record.with_status(Status.SUSPECT), accuser=accuser), now=1.0)
    return believes


def test_the_members_whose_names_follow_a_suspect_confirm_it() -> None:
    found = {
        name for name in (f"other{n}" for n in range(9)) if suspects_to_confirm(suspecting(name, accuser="x"), LAN)
    }
    assert found == {"other3", "other4", "other5"}


def test_the_first_follow_the_last_and_the_dead_are_passed_over() -> None:
    believes = membership("a", others=6)
    for name, status in (("other2", Status.SUSPECT), ("other4", Status.DEAD)):
        record = believes.get(name)
        assert record is not None
        believes.apply(
            Rumour(member=record.with_status(status), accuser="x" if status is Status.SUSPECT else ""), now=1.0
        )
    assert suspects_to_confirm(believes, LAN) == ["other2"]


def test_a_suspect_needs_no_confirmation_by_an_accuser_or_with_enough_of_them() -> None:
    believes = suspecting("other4", "other5")
    assert suspects_to_confirm(believes, LAN) == ["other5", "other4"]
    accused = believes.get("other4")
    assert accused is not None
    believes.accuse(accused, now=2.0)
    assert suspects_to_confirm(believes, LAN) == ["other5"]
    for accuser in ("other1", "other2"):
        believes.apply(Rumour(member=member("other5", Status.SUSPECT, host="10.0.1.5"), accuser=accuser), now=2.0)
    assert suspects_to_confirm(believes, LAN) == []


def test_with_three_members_there_is_no_confirmation() -> None:
    assert suspects_to_confirm(suspecting("other1", others=2), LAN) == []
