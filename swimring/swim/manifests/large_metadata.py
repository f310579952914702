"""The two forms of large metadata. `LargeMetadata` computes its brief form, and `expand` is the inverse."""

import enum
import functools
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from types import MappingProxyType
from typing import Final, NamedTuple

from swimring.codec import encode
from swimring.errors import ConfigError
from swimring.swim.member import LARGE_METADATA_LIMIT, Member, Metadata, further_with_item, further_with_state, shared
from swimring.swim.service_tags import (
    GATHERING_TAG,
    HANDOFF_TAG,
    SETTINGS_TAG,
    UNWELL_TAG,
    services_in,
    with_services,
)

from .manifest import (
    MAX_SERVICES,
    REFERENCE_AT,
    Manifest,
    Reference,
    encode_labels,
    encode_services,
    read_manifest,
    read_reference,
)

_SPACE: Final = 360
"""Bytes of the brief form for marks and labels. All its other parts fit into the rest of its 512 bytes."""
_BRIEF_TAGS: Final = (GATHERING_TAG, SETTINGS_TAG)
_MARK_TAGS: Final = (UNWELL_TAG, HANDOFF_TAG)
_MARK_BITS: Final = 2
_EMPTY: Final = Metadata()


class _Mark(enum.IntEnum):
    OFFERED = 0
    UNWELL = 1
    WITHDRAWN = 2
    HANDING_OFF = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class LargeMetadata(Metadata):
    """The whole metadata of a member with ``large_metadata``: at most 16 KiB, not counting the marks.

    Attributes:
        brief: the form that records carry.
        manifests: those that ``brief`` names, as far as they have arrived.
    """

    brief: Metadata = field(init=False, repr=False)
    manifests: tuple[Manifest, ...] = field(init=False, repr=False)

    @classmethod
    def of(cls, metadata: Metadata) -> LargeMetadata:
        """Return the contents of ``metadata`` with the larger limit."""
        return cls(**{each.name: getattr(metadata, each.name) for each in fields(Metadata)})

    def __hash__(self) -> int:
        return hash(self.brief)

    def to_wire(self) -> list[object]:
        """Return the brief form, as records carry it."""
        return self.brief.to_wire()

    def _fit_into_record(self) -> None:
        marks = _marks_of(self)
        services = encode_services(list(marks), self.serving_state.storage)
        labels = encode_labels(self.zone, self.version, _program_tags(self.tags))
        size = len(services) + len(labels)
        if size > LARGE_METADATA_LIMIT:
            allowed = f"at most {LARGE_METADATA_LIMIT} bytes when encoded, even with large_metadata"
            raise ConfigError("metadata", f"{size} bytes", f"{allowed}. {self._largest_part()}")
        if len(marks) > MAX_SERVICES:
            raise ConfigError("services", len(marks), f"at most {MAX_SERVICES} on a node, even with large_metadata")
        # The longest marks count, and not the present ones: a failing check must not move the labels into a manifest.
        labels_fit = len(labels) + _whole_bytes(len(marks) * _MARK_BITS) <= _SPACE
        of_services = read_manifest(services)
        of_labels = None if labels_fit else read_manifest(labels)
        reference = Reference(of_services.digest, None if of_labels is None else of_labels.digest, _packed(marks))
        further = further_with_state(self.further, replace(self.serving_state, storage=b""))
        inline = self if labels_fit else _EMPTY
        brief = Metadata(
            weight=self.weight,
            zone=inline.zone,
            version=inline.version,
            tags=_program_tags(inline.tags) | _brief_tags(self.tags),
            details=self.details,
            further=further_with_item(further, REFERENCE_AT, list(reference)),
        )
        object.__setattr__(self, "brief", brief)
        object.__setattr__(self, "manifests", tuple(filter(None, (of_services, of_labels))))


def _program_tags(tags: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in tags.items() if name not in _BRIEF_TAGS and name not in _MARK_TAGS}


def _brief_tags(tags: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in tags.items() if name in _BRIEF_TAGS}


def _marks_of(metadata: Metadata) -> dict[str, _Mark]:
    """Return the mark of each service, in the order of their names."""
    marks = dict.fromkeys(metadata.services, _Mark.OFFERED)
    for name in set(services_in(metadata, UNWELL_TAG)):
        marks[name] = _Mark.UNWELL if name in marks else _Mark.WITHDRAWN
    for name in services_in(metadata, HANDOFF_TAG):
        marks.setdefault(name, _Mark.HANDING_OFF)
    return dict(sorted(marks.items()))


def _packed(marks: Mapping[str, _Mark]) -> bytes:
    bits = sum(mark << index * _MARK_BITS for index, mark in enumerate(marks.values()))
    return bits.to_bytes(_whole_bytes(bits.bit_length()), "little")


def _whole_bytes(bits: int) -> int:
    return (bits + 7) // 8


def plain_size(metadata: Metadata) -> int:
    """Return the bytes that ``metadata`` takes in a record without manifests."""
    return len(encode(Metadata.to_wire(metadata)))


def _brief_of(member: Member) -> Metadata:
    return member.metadata.brief if isinstance(member.metadata, LargeMetadata) else member.metadata


def named_manifests(member: Member) -> tuple[bytes, ...]:
    """Return the hashes that the record names. There are none unless the member has ``large_metadata``."""
    reference = read_reference(_brief_of(member).further)
    return () if reference is None else reference.digests


def manifests_of(member: Member) -> tuple[Manifest, ...]:
    """Return the manifests with which the record was expanded."""
    return member.metadata.manifests if isinstance(member.metadata, LargeMetadata) else ()


def lacks_manifest(member: Member) -> bool:
    """Return whether the services or labels of the record may be outdated, because a manifest has not arrived."""
    return len(manifests_of(member)) < len(named_manifests(member))


def completes(record: Member, known: Member) -> bool:
    """Return whether ``record`` is the record ``known``, with a manifest that ``known`` lacks."""
    return len(manifests_of(record)) > len(manifests_of(known)) and record.encoded == known.encoded


def expand(record: Member, manifests: Mapping[bytes, Manifest], *, known: Member | None = None) -> Member:
    """Return ``record`` with its whole metadata. A record that names no manifest is returned as it is.

    ``known`` is the reader's present record of that name. It stands in for a manifest that is found neither in
    ``manifests`` nor in one of the two records.
    """
    brief = _brief_of(record)
    reference = read_reference(brief.further)
    if reference is None:
        return record
    if known is not None and known.encoded == record.encoded and not lacks_manifest(known):
        return known  # the common case: most rumours are repetitions
    carried = {manifest.digest: manifest for each in (record, known or record) for manifest in manifests_of(each)}
    of_services, of_labels = (
        None if digest is None else carried.get(digest, manifests.get(digest))
        for digest in (reference.services, reference.labels)
    )
    # The services of a process that has ended are on no ring, and its successor may run another program.
    previous = _EMPTY
    if known is not None and (known.status.active or known.id == record.id):
        previous = known.metadata
    services = _services_in(previous) if of_services is None else _unpacked(of_services, reference.marks)
    labels = brief if reference.labels is None else of_labels or previous
    metadata = _assembled(brief, services, labels, tuple(filter(None, (of_services, of_labels))))
    return shared(replace(record, metadata=metadata))


class _Services(NamedTuple):
    """The part of metadata that a manifest of services and the marks stand for."""

    offered: tuple[str, ...]
    mark_tags: dict[str, str]
    storage: bytes


def _services_in(metadata: Metadata) -> _Services:
    tags = {name: value for name, value in metadata.tags.items() if name in _MARK_TAGS}
    return _Services(metadata.services, tags, metadata.serving_state.storage)


@functools.lru_cache(maxsize=64)
def _unpacked(manifest: Manifest, marks: bytes) -> _Services:
    bits = int.from_bytes(marks, "little")

    def marked(*wanted: _Mark) -> tuple[str, ...]:
        numbered = enumerate(manifest.services)
        return tuple(name for index, name in numbered if (bits >> index * _MARK_BITS) % len(_Mark) in wanted)

    tags = with_services({}, UNWELL_TAG, marked(_Mark.UNWELL, _Mark.WITHDRAWN))
    tags = with_services(tags, HANDOFF_TAG, marked(_Mark.HANDING_OFF))
    return _Services(marked(_Mark.OFFERED, _Mark.UNWELL), tags, manifest.storage)


def _assembled(
    brief: Metadata, services: _Services, labels: Metadata | Manifest, manifests: tuple[Manifest, ...]
) -> LargeMetadata:
    tags = _program_tags(labels.tags) | _brief_tags(brief.tags) | services.mark_tags
    further = further_with_state(brief.further, replace(brief.serving_state, storage=services.storage))
    values = {
        "services": services.offered,
        "weight": brief.weight,
        "zone": labels.zone,
        "version": labels.version,
        "tags": MappingProxyType(dict(sorted(tags.items()))),
        "details": brief.details,
        "further": further_with_item(further, REFERENCE_AT, None),
        "brief": brief,
        "manifests": manifests,
    }
    # The parts are valid already. The constructor would compute a brief form of its own, but a record has to be passed
    # on as it was received.
    metadata = object.__new__(LargeMetadata)
    for name, value in values.items():
        object.__setattr__(metadata, name, value)
    return metadata
