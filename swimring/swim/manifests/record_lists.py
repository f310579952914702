"""Lists of records in calls. Their reader computes rings from them at once, so a list brings its manifests along."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from swimring.swim.member import Member

from .large_metadata import expand, manifests_of
from .manifest import Manifest, manifests_from

MANIFEST_BYTES: Final = 128 * 1024
"""Bytes of manifests in one list, which has to fit a message beside its other contents."""
_MANIFESTS_AT: Final = 8  # behind the accuser


def records_to_wire(
    members: Iterable[Member],
    to_wire: Callable[[Member], list[object]] = Member.to_wire,
    *,
    reader: Member | None = None,
) -> list[list[object]]:
    """Return the records with each of their manifests once. Beyond `MANIFEST_BYTES`, the reader has to fetch them.

    The manifests of ``reader`` itself are left out.
    """
    records = []
    attached = set(() if reader is None else manifests_of(reader))
    size = 0
    for member in members:
        record = to_wire(member)
        new = [manifest for manifest in manifests_of(member) if manifest not in attached]
        if new and size + _size(new) <= MANIFEST_BYTES:
            attached.update(new)
            size += _size(new)
            record = [*record, "", [manifest.encoded for manifest in new]]
        records.append(record)
    return records


def split_records(members: Iterable[Member], *, most: int) -> Iterator[list[Member]]:
    """Yield at least one list. Each has up to ``most`` members, and space for all their manifests."""
    piece: list[Member] = []
    manifests: set[Manifest] = set()
    for member in members:
        manifests.update(manifests_of(member))
        if len(piece) == most or _size(manifests) > MANIFEST_BYTES:
            yield piece
            piece = []
            manifests = set(manifests_of(member))
        piece.append(member)
    yield piece


def _size(manifests: Iterable[Manifest]) -> int:
    return sum(len(manifest.encoded) for manifest in manifests)


def records_from_wire(records: Iterable[object]) -> list[Member]:
    """Parse the output of `records_to_wire`.

    Raises:
        RemoteProtocolError: a record or a manifest is malformed.
    """
    manifests: dict[bytes, Manifest] = {}
    members = []
    for record in records:
        manifests |= attached_manifests(record)
        members.append(expand(Member.from_wire(record), manifests))
    return members


def attached_manifests(record: object) -> dict[bytes, Manifest]:
    """Return the manifests that came with one record, by their hashes.

    Raises:
        RemoteProtocolError: one of them is malformed.
    """
    if not isinstance(record, list) or len(record) <= _MANIFESTS_AT:
        return {}
    return {manifest.digest: manifest for manifest in manifests_from(record[_MANIFESTS_AT])}
