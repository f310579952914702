"""Receives a *parcel*: the stored states (copies) of many keys, which another node sends after a change of the ring.

Each copy is one byte string, its *entry*, which begins with its version. A parcel has either *whole* entries, or only
their beginnings as an *offer*. So a copy here has the same version exactly if its entry begins with the one that was
sent. The sender drops its copy when they have confirmed theirs. A parcel is sorted in the order of the ring, so copies
with the same keepers are neighbours in it: a *run*.

The receiver only compares and stores bytes. For whatever needs more, such as a decision between two versions, it
answers `ParcelReply.SINGLY`, and the sender transfers that key by itself. The handler never waits, so nothing changes
between its checks and its effects. docs/spec/ownership.md has the fields of the message.
"""

import enum
import math
import struct
from collections.abc import Callable, Sequence
from typing import Any

from swimring.errors import RemoteProtocolError
from swimring.ownership.leases.context import Context
from swimring.ownership.leases.table import LeaseTable
from swimring.ring import positions_of
from swimring.service import Request
from swimring.state import PackedCopies, Range, check_wholes, read_packed, read_state_key, replicas_in
from swimring.swim import Phase

from .due_ranges import cut_at_points, ranges_around
from .transfer_context import have_leases


class ParcelReply(enum.IntEnum):
    """The answer for one key of a parcel; the values are those of the wire."""

    KEPT = 0
    """The receiver has that very version."""
    WANTS = 1
    """The receiver has no copy, and the parcel has only an offer."""
    SINGLY = 2
    """The key needs a transfer of its own, in which its copy is decoded and compared."""
    ELSEWHERE = 3
    """The receiver is no keeper by its own ring, or is about to leave. It may have stored the copy all the same."""
    BROUGHT = 4
    """The receiver had no copy, and has stored this one."""


def pack_ages(ages: Sequence[float]) -> bytes:
    """Return the seconds since the last use of each key as they travel."""
    return struct.pack(f">{len(ages)}d", *ages)


def _read_ages(packed: bytes, count: int) -> Sequence[float]:
    """Undo `pack_ages` for ``count`` keys. A sender whose keys have no limit such as an expiry sends none."""
    if not packed:
        return [0.0] * count
    column = struct.Struct(f">{count}d")
    if len(packed) != column.size:
        raise RemoteProtocolError("a parcel needs an age for each key, or none")
    ages = column.unpack(packed)
    if not all(map(math.isfinite, ages)) or min(ages) < 0:
        raise RemoteProtocolError("an age in a parcel is out of bounds")
    return ages


class ParcelReceiver:
    """Confirms the copies that this node has, and stores or asks for those of which it has no trace."""

    def __init__(self, context: Context, leases: LeaseTable, *, pass_on: Callable[[str, list[Range]], None]) -> None:
        """``pass_on`` gets a service and the ranges in which this node has stored copies that others need."""
        self._context = context
        self._store = context.store
        self._leases = leases
        self._pass_on = pass_on

    async def parcel(
        self,
        request: Request,
        service: str,
        keys: list[Any],
        entries: list[Any],
        ages: bytes,
        whole: bool,  # noqa: FBT001 - a field of the message
        records: list[Any],
    ) -> bytes:
        """Answer with one `ParcelReply` for each key. A malformed parcel changes no copy."""
        service, _ = read_state_key(service, b"")
        copies = read_packed(service, keys, entries)
        all_ages = _read_ages(ages, len(copies))
        # `records` are the sender's gossip records of members, so that both nodes judge by the same ring.
        self._context.peers.merge_records(records)
        # This node is closing. If it had no states, it has skipped the drain, and its own ring still names it as a
        # keeper. If it confirmed a copy now, the sender would drop its own, and the state would end with this node.
        if self._leases.is_closed:
            return bytes([ParcelReply.ELSEWHERE]) * len(copies)

        held = self._store.pack_held(copies)
        answers = _compare(copies, held)
        foreign = self._foreign_runs(copies)
        # The two rings may disagree on the `foreign` runs. A sender that stays can wait until they agree, so nothing of
        # those is stored. One that leaves may end before that with the last copy, so this node takes them all the same.
        if self._stays(request.peer):
            answers = _replace(
                answers, foreign, ParcelReply.KEPT, ParcelReply.WANTS, ParcelReply.SINGLY, by=ParcelReply.ELSEWHERE
            )
        else:
            answers = _replace(
                answers, self._stand_in_runs(copies), ParcelReply.KEPT, ParcelReply.WANTS, by=ParcelReply.SINGLY
            )
        if whole and ParcelReply.WANTS in answers:
            answers = self._store_unknown(copies, answers, all_ages)
        if ages:
            self._record_uses(copies, answers, all_ages)
        # Only a keeper confirms. Two nodes that take each other for the keeper would otherwise both drop their copies.
        return _replace(answers, foreign, ParcelReply.KEPT, ParcelReply.BROUGHT, by=ParcelReply.ELSEWHERE)

    def _stays(self, sender: str) -> bool:
        member = self._context.rings.member(sender)
        return member is not None and member.metadata.serving_state.phase != Phase.DRAINING

    def _foreign_runs(self, copies: PackedCopies) -> list[slice]:
        """Return the slices of ``copies`` of which this node is no keeper by its ring."""
        ring = self._context.rings.ring(copies.service)
        # All copies of a parcel have the same number of replicas.
        count = replicas_in(copies.entries[0]) + 1
        runs = cut_at_points(ring, copies)
        return [run for position, run in runs if self._context.me not in ring.keepers_at(position, count)]

    def _stand_in_runs(self, copies: PackedCopies) -> list[slice]:
        """Return the slices of ``copies`` without replicas for which this node is next on the ring after the owner.

        If that owner is full, this node accepts them from a draining sender, but only in a transfer of single keys.
        """
        if replicas_in(copies.entries[0]):
            return []
        ring = self._context.rings.ring(copies.service)
        runs = cut_at_points(ring, copies)
        return [run for position, run in runs if self._context.me in ring.keepers_at(position, 2)[1:]]

    def _store_unknown(self, copies: PackedCopies, answers: bytes, ages: Sequence[float]) -> bytes:
        """Store the copies that this node wants, unless they are hard cases; return the final answers."""
        service = copies.service
        unknown = copies.where(have_answer(answers, ParcelReply.WANTS))
        check_wholes(unknown, positions_of(self._context.rings.ring(service), unknown.keys))
        # Leave out the copies whose fence is below one that this node has promised to a later owner.
        new = unknown.unless(self._store.are_fenced(unknown))
        # Leave out the keys that are being opened here, or are open without this state. The single transfer closes
        # such a key, so that it is opened again with the state.
        new = new.unless(have_leases(self._context, new))

        now = self._context.boot_time()
        age_of = dict(zip(copies.keys, ages, strict=True))
        if not new or not self._store.put_many(new, [now - age_of[key] for key in new.keys]):
            return answers.replace(bytes([ParcelReply.WANTS]), bytes([ParcelReply.SINGLY]))
        self._pass_on_stored(new)

        if len(new) == len(unknown):
            return answers.replace(bytes([ParcelReply.WANTS]), bytes([ParcelReply.BROUGHT]))
        # Each key gets its answer from `final` if it is there, and else keeps the earlier one.
        final = dict.fromkeys(unknown.keys, ParcelReply.SINGLY) | dict.fromkeys(new.keys, ParcelReply.BROUGHT)
        return bytes(map(final.get, copies.keys, answers))

    def _pass_on_stored(self, stored: PackedCopies) -> None:
        """Let the keepers get the copies that belong elsewhere, and the replicas those that this node owns."""
        ring = self._context.rings.ring(stored.service)
        for run in self._foreign_runs(stored):
            self._pass_on(stored.service, ranges_around(ring, stored[run]))
        if replicas_in(stored.entries[0]):  # the sender may have asked only the owner
            ranges = ranges_around(ring, stored)
            owned = [(start, end) for start, end in ranges if ring.owner_at(start) == self._context.me]
            self._pass_on(stored.service, owned)

    def _record_uses(self, copies: PackedCopies, answers: bytes, ages: Sequence[float]) -> None:
        """Take over the last uses of the keys that this node has kept. The sender may drop its record of them."""
        # The age 0 means that the key does not expire at the sender. Each item is the key's age, or 0 to skip it.
        are_news = [
            was_here and age for was_here, age in zip(have_answer(answers, ParcelReply.KEPT), ages, strict=True)
        ]
        if any(are_news):
            now = self._context.boot_time()
            held = self._store.pack_held(copies.where(are_news))
            self._store.touch_many(held, [now - age for age in are_news if age])


def _compare(copies: PackedCopies, held: PackedCopies) -> bytes:
    """Return the answers as far as they follow from the entries that are ``held`` here."""
    if not held:
        return bytes([ParcelReply.WANTS]) * len(copies)
    if held.keys == copies.keys and all(map(bytes.startswith, held.entries, copies.entries)):
        return bytes([ParcelReply.KEPT]) * len(copies)
    own_entries = map(dict(zip(held.keys, held.entries, strict=True)).get, copies.keys)
    return bytes(map(_compare_entries, own_entries, copies.entries))


def _replace(answers: bytes, runs: Sequence[slice], *chosen: ParcelReply, by: ParcelReply) -> bytes:
    """Return ``answers`` with the ``chosen`` ones replaced within these ``runs``."""
    table = bytes.maketrans(bytes(chosen), bytes([by]) * len(chosen))
    changed = bytearray(answers)
    for run in runs:
        changed[run] = answers[run].translate(table)
    return bytes(changed)


def _compare_entries(own: bytes | None, sent: bytes) -> ParcelReply:
    if own is None:
        return ParcelReply.WANTS
    return ParcelReply.KEPT if own.startswith(sent) else ParcelReply.SINGLY


def have_answer(answers: bytes, *chosen: ParcelReply) -> bytes:
    """Return for each of ``answers`` 1 if it is among the ``chosen``, and else 0."""
    table = bytearray(256)
    for answer in chosen:
        table[answer] = 1
    return answers.translate(table)
