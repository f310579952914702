"""A `Manifest`, and the `Reference` by which a brief form names its manifests."""

import functools
import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from swimring.codec import decode, encode
from swimring.errors import RemoteProtocolError
from swimring.swim.member import LARGE_METADATA_LIMIT, array, name_from

DIGEST_SIZE: Final = 16
MAX_SERVICES: Final = 1400
"""The most services of a node. Gossip carries two bits for the status of each, within the 512 bytes of metadata."""
REFERENCE_AT: Final = 2
"""The index of the reference in `Metadata.further`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """A node's services with their durable keys (``storage``), or its labels. The other fields are empty."""

    digest: bytes
    encoded: bytes = field(compare=False, repr=False)
    services: tuple[str, ...] = field(compare=False)
    storage: bytes = field(compare=False)
    zone: str = field(compare=False)
    version: str = field(compare=False)
    tags: Mapping[str, str] = field(compare=False)


def encode_services(services: list[str], storage: bytes) -> bytes:
    """Encode a manifest of services."""
    return encode([services, storage, "", "", {}])


def encode_labels(zone: str, version: str, tags: dict[str, str]) -> bytes:
    """Encode a manifest of labels."""
    return encode([[], b"", zone, version, tags])


def manifests_from(wire: object) -> tuple[Manifest, ...]:
    """Parse a list of encoded manifests.

    Raises:
        RemoteProtocolError: ``wire`` is no such list.
    """
    if not isinstance(wire, list) or not all(isinstance(each, bytes) for each in wire):
        raise RemoteProtocolError("manifests: a list of byte strings")
    return tuple(map(read_manifest, wire))


@functools.lru_cache(maxsize=64)  # a cluster runs few programs, and calls repeat their manifests
def read_manifest(encoded: bytes) -> Manifest:
    """Parse a manifest, of this version or a later one.

    Raises:
        RemoteProtocolError: ``encoded`` is none.
    """
    if len(encoded) > LARGE_METADATA_LIMIT:
        raise RemoteProtocolError(f"manifest: at most {LARGE_METADATA_LIMIT} bytes")
    services, storage, zone, version, tags = array(decode(encoded), 5, "manifest")
    if not isinstance(services, list) or len(services) > MAX_SERVICES:
        raise RemoteProtocolError(f"manifest: a list of at most {MAX_SERVICES} services")
    if services != sorted(set(map(name_from, services))):
        raise RemoteProtocolError("manifest: services are in ascending order")
    if not isinstance(storage, bytes) or not isinstance(tags, dict):
        raise RemoteProtocolError("manifest: durable keys are bytes, and tags are a map")
    if not all(isinstance(each, str) for each in (zone, version, *tags, *tags.values())):
        raise RemoteProtocolError("manifest: zone, version, names and values of tags are text")
    return Manifest(
        digest=hashlib.blake2b(encoded, digest_size=DIGEST_SIZE).digest(),
        encoded=encoded,
        services=tuple(services),
        storage=storage,
        zone=zone,
        version=version,
        tags=tags,
    )


class Reference(NamedTuple):
    """The hashes of a member's manifests, and the marks of its services."""

    services: bytes
    labels: bytes | None
    """None if the brief form has the labels itself."""
    marks: bytes

    @property
    def digests(self) -> tuple[bytes, ...]:
        """The one or two hashes."""
        return (self.services,) if self.labels is None else (self.services, self.labels)


@functools.lru_cache(maxsize=1024)
def read_reference(further: bytes) -> Reference | None:
    """Return the reference in the `Metadata.further` of a brief form; None for any other metadata."""
    items = decode(further) if further else []
    match items[REFERENCE_AT:]:
        case [[bytes(services), bytes() | None as labels, bytes(marks), *_], *_]:
            reference = Reference(services, labels, marks)
            if all(len(digest) == DIGEST_SIZE for digest in reference.digests):
                return reference
    return None
