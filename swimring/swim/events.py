"""Membership events for the application. Each event carries the record after the change.

The events of one member come in this order: joined, then any of updated, suspected and recovered, then failed or left,
then joined again. A member that left and was first taken for dead is reported as failed and later as left.
"""

from dataclasses import dataclass
from typing import TypeAlias

from swimring.identity import Address

from .member import Member, Status


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberJoined:
    """A member joined that was unknown, dead or gone before."""

    member: Member


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberUpdated:
    """An active member changed its metadata, its address or its generation."""

    member: Member


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberSuspected:
    """A member did not answer a probe. It is declared dead unless it refutes before the suspicion ends."""

    member: Member


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberRecovered:
    """A suspected member refuted the suspicion."""

    member: Member


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberFailed:
    """A member is dead: it did not refute a suspicion in time, or its address refuses connections."""

    member: Member


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberLeft:
    """A member left the cluster."""

    member: Member


@dataclass(frozen=True, slots=True, kw_only=True)
class NameConflicted:
    """Two addresses claim the same name, generation and incarnation. ``member`` is the record that is kept.

    Reported at most once a minute for each name and address. ``repeated`` counts the claims since the last report.
    """

    member: Member
    other: Address
    repeated: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Resynced:
    """A listener was too slow and missed events. ``members`` is the current state in their place."""

    members: tuple[Member, ...]


MemberEvent: TypeAlias = (
    MemberJoined
    | MemberUpdated
    | MemberSuspected
    | MemberRecovered
    | MemberFailed
    | MemberLeft
    | NameConflicted
    | Resynced
)


def events_for(before: Member, after: Member) -> tuple[MemberEvent, ...]:
    """Return the events for the application when ``after`` replaces ``before``."""
    if not before.status.active:
        if after.status.active:
            return (MemberJoined(member=after),)
        has_left = before.status is Status.DEAD and after.status is Status.LEFT
        return (MemberLeft(member=after),) if has_left else ()
    if after.status is Status.DEAD:
        return (MemberFailed(member=after),)
    if after.status is Status.LEFT:
        return (MemberLeft(member=after),)
    return (*_status_events(before, after), *_update_events(before, after))


def _status_events(before: Member, after: Member) -> tuple[MemberEvent, ...]:
    if after.status is before.status:
        return ()
    return (MemberSuspected(member=after),) if after.status is Status.SUSPECT else (MemberRecovered(member=after),)


def _update_events(before: Member, after: Member) -> tuple[MemberEvent, ...]:
    """Return the event for a changed generation, address or metadata."""
    compared = (before.generation, before.address, before.metadata)
    return (MemberUpdated(member=after),) if compared != (after.generation, after.address, after.metadata) else ()
