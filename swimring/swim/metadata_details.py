"""The *details* of a member: a map of the program's own that is too large for gossip.

A member's metadata travels in datagrams, and has at most 512 bytes. So it has only a hash of the details. A node that
wants them fetches them from that member by a call, and sees by the hash when they have changed.
"""

import hashlib
from collections.abc import Mapping
from typing import Any, Final

from swimring._internal.value_class import value_class
from swimring.codec import decode, encode
from swimring.errors import ConfigError, LocalProtocolError, RemoteProtocolError

from .member import DETAILS_DIGEST_SIZE

DETAILS_LIMIT: Final = 64 * 1024


@value_class(kw_only=False)
class Details:
    """A map of at most 64 KiB, as CBOR; empty bytes if there is none."""

    encoded: bytes = b""

    @classmethod
    def of(cls, details: Mapping[str, object]) -> Details:
        """Encode ``details``.

        Raises:
            ConfigError: ``details`` is no mapping with text keys, cannot be encoded, or is too large.
        """
        if not _has_text_keys(details):
            raise ConfigError("details", type(details).__name__, "a mapping whose keys are text")
        try:
            encoded = encode(dict(details)) if details else b""
        except LocalProtocolError as error:
            raise ConfigError("details", str(error), "use values that can be encoded") from error
        if len(encoded) > DETAILS_LIMIT:
            raise ConfigError("details", f"{len(encoded)} bytes", f"at most {DETAILS_LIMIT} bytes when encoded")
        return cls(encoded)

    @classmethod
    def from_wire(cls, wire: object) -> Details:
        """Parse the answer of a member.

        Raises:
            RemoteProtocolError: ``wire`` is not the encoded form of details.
        """
        if not isinstance(wire, bytes) or len(wire) > DETAILS_LIMIT:
            raise RemoteProtocolError(f"details: at most {DETAILS_LIMIT} bytes")
        if wire and not isinstance(decode(wire), dict):
            raise RemoteProtocolError("details: a map")
        return cls(wire)

    @property
    def digest(self) -> bytes:
        """The hash that gossip carries: equal for equal details, empty if there are none."""
        return hashlib.blake2b(self.encoded, digest_size=DETAILS_DIGEST_SIZE).digest() if self.encoded else b""

    @property
    def contents(self) -> dict[str, Any]:
        """The decoded map: a new copy each time."""
        contents: dict[str, Any] = decode(self.encoded) if self.encoded else {}
        return contents


def _has_text_keys(value: object) -> bool:
    return isinstance(value, Mapping) and all(isinstance(key, str) for key in value)
