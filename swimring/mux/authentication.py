"""Shared-secret authentication of a connection: an HMAC over the nonces of both sides (RFC 2104).

The dialler's hello has a nonce and the ids of its keys. The listener picks a key that both sides have, and its hello
carries the proof. The dialler answers with a PROOF frame. Neither side reveals a key. Authentication does not encrypt
the connection; TLS does.
"""

from __future__ import annotations

import hashlib
import hmac
from typing import TYPE_CHECKING, Final

from swimring._internal.value_class import value_class
from swimring.codec import encode

from .handshake import HelloRefused, RefusalCode

if TYPE_CHECKING:
    from .handshake import Hello

NONCE_SIZE: Final = 32
KEY_ID_SIZE: Final = 4
PROOF_SIZE: Final = 32


@value_class
class Secret:
    """Keys and nonce with which one side of a connection authenticates."""

    keys: tuple[bytes, ...]
    """At least one key of 32 bytes, the preferred one first."""
    nonce: bytes
    """32 random bytes, drawn for this connection."""
    required: bool = True
    """Whether to refuse a peer without a proof. False while a running cluster is given its secret."""

    def __repr__(self) -> str:
        return f"<Secret of {len(self.keys)} keys>"

    @property
    def key_ids(self) -> tuple[bytes, ...]:
        """The public ids of the keys, as in encrypted gossip."""
        return tuple(key_id(key) for key in self.keys)

    def select_key(self, peer: Hello) -> bytes | None:
        """Return the first of our keys that the peer has, or None for a peer that is accepted without a proof.

        Raises:
            HelloRefused: a proof is required, and the peer has no secret or none of our keys.
        """
        for key in self.keys:
            if peer.nonce and key_id(key) in peer.key_ids:
                return key
        if not self.required:
            return None
        if not peer.nonce:
            reason = f"this cluster has a secret and {peer.node} has none: give it the secret (--secret-file)"
            raise HelloRefused(RefusalCode.SECRET, reason)
        offered = ", ".join(each.hex() for each in peer.key_ids)
        known = ", ".join(each.hex() for each in self.key_ids)
        raise HelloRefused(RefusalCode.SECRET, f"{peer.node} has another secret: key {offered}; known here: {known}")


def make_proof(key: bytes, *, dialler: Hello, listener: Hello, by_dialler: bool) -> bytes:
    """Return the proof of one side that it has ``key``. The proof is valid for this pair of hellos only."""
    side = "dialler" if by_dialler else "listener"
    nodes = [part for hello in (dialler, listener) for part in (hello.nonce, hello.node.name, hello.node.generation)]
    return hmac.digest(key, encode(["swimring-mux", side, *nodes, listener.cluster]), hashlib.sha256)


def check_proof(proof: bytes, expected: bytes, peer: Hello) -> None:
    """Compare two proofs in constant time.

    Raises:
        HelloRefused: they differ.
    """
    if not hmac.compare_digest(proof, expected):
        raise HelloRefused(RefusalCode.SECRET, f"{peer.node} does not prove that it has the secret")


def key_id(key: bytes) -> bytes:
    """Return the public id of ``key``."""
    return hashlib.blake2b(key, digest_size=KEY_ID_SIZE, person=b"swimring-key").digest()
