from __future__ import annotations

import dataclasses

from swimring.swim import NameConflicted
from swimring.swim.name_conflicts import NameConflicts
from tests.support.membership.members import member

KEPT = member(host="10.0.0.1")
RIVAL = member(host="10.0.0.2")


def test_a_conflict_is_reported_at_once_and_then_once_a_minute_with_a_count() -> None:
    conflicts = NameConflicts()
    told = [(now, conflicts.check(KEPT, RIVAL, now=float(now))) for now in range(130)]
    assert [(now, event.repeated) for now, events in told for event in events] == [(0, 0), (60, 59), (120, 59)]
    assert told[0][1] == (NameConflicted(member=KEPT, other=RIVAL.address),)


def test_the_same_address_is_no_conflict() -> None:
    assert NameConflicts().check(KEPT, KEPT, now=0.0) == ()


def test_conflicts_of_four_addresses_a_minute_are_reported() -> None:
    conflicts = NameConflicts()
    rivals = [member(host=f"10.1.{n // 250}.{n % 250 + 1}") for n in range(1000)]
    told = [event for rival in rivals for event in conflicts.check(KEPT, rival, now=0.0)]
    assert [event.other for event in told] == [rival.address for rival in rivals[:4]]
    (later,) = conflicts.check(KEPT, rivals[0], now=60.0)
    assert later.repeated == 996


def test_each_name_has_reports_of_its_own_up_to_a_limit() -> None:
    conflicts = NameConflicts()
    for number in range(257):
        name = f"n{number}"
        assert conflicts.check(dataclasses.replace(KEPT, name=name), dataclasses.replace(RIVAL, name=name), now=0.0)
    assert conflicts.check(dataclasses.replace(KEPT, name="n0"), dataclasses.replace(RIVAL, name="n0"), now=0.0)
    assert not conflicts.check(dataclasses.replace(KEPT, name="n256"), dataclasses.replace(RIVAL, name="n256"), now=0.0)
