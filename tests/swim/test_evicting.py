"""Eviction: a record that no other record of its generation supersedes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from swimring.swim import LAST_INCARNATION, Member, MemberFailed, Membership, Profile, Rumour, Status
from tests.support.membership.members import member


def membership_with(*others: Member) -> Membership:
    membership = Membership(me=member("me"), profile=Profile.lan())
    membership.finish_joining()
    for other in others:
        membership.apply(Rumour(member=other), now=0.0)
    return membership


def test_an_evicted_member_is_dead_at_once_and_the_rumour_is_spread() -> None:
    membership = membership_with(b := member("b", incarnation=3))
    change = membership.evict("b", now=1.0)
    assert change is not None
    dead = replace(b, status=Status.DEAD, incarnation=LAST_INCARNATION)
    assert (change.member, change.events) == (dead, (MemberFailed(member=dead),))
    assert "b" in membership.rumours
    assert membership.evict("b", now=2.0) is None, "once is enough"


def test_only_the_next_generation_of_an_evicted_member_returns() -> None:
    membership = membership_with(b := member("b"))
    membership.evict("b", now=1.0)
    for incarnation in (2, 1_000_000, LAST_INCARNATION):
        assert membership.apply(Rumour(member=replace(b, incarnation=incarnation)), now=2.0) is None
    again = replace(b, generation=b.generation + 1)
    change = membership.apply(Rumour(member=again), now=3.0)
    assert change is not None
    assert change.member.status is Status.ALIVE


@pytest.mark.parametrize("status", [Status.DEAD, Status.SUSPECT, Status.LEFT])
def test_an_evicted_node_stops_and_does_not_refute(status: Status) -> None:
    """Hearsay turns a death into a suspicion: that cannot be refuted either."""
    membership = membership_with()
    claim = replace(membership.me, status=status, incarnation=LAST_INCARNATION)
    change = membership.apply(Rumour(member=claim, accuser="b" if status is Status.SUSPECT else ""), now=1.0)
    assert change is not None
    assert (change.evicted, change.superseded, change.refuted) == (True, False, False)


def test_an_eviction_of_an_earlier_generation_does_not_affect_this_one() -> None:
    membership = membership_with()
    claim = replace(
        membership.me, generation=membership.me.generation - 1, status=Status.DEAD, incarnation=LAST_INCARNATION
    )
    assert membership.apply(Rumour(member=claim), now=1.0) is None


def test_only_other_members_that_have_not_left_can_be_evicted() -> None:
    membership = membership_with(member("c", status=Status.LEFT))
    assert [membership.evict(name, now=1.0) for name in ("me", "c", "d")] == [None] * 3


def test_the_eviction_of_a_dead_member_is_spread() -> None:
    membership = membership_with(member("b", status=Status.DEAD))
    assert membership.evict("b", now=1.0).member.incarnation == LAST_INCARNATION
    assert "b" in membership.rumours
    assert membership.evict("b", now=2.0) is None
