"""Shared-secret authentication of a connection: an HMAC over the nonces of both sides (RFC 2104).

The dialler's hello has a nonce and the ids of its keys. The listener picks a key that both sides have, and its hello
carries the proof. The dialler answers with a PROOF frame. Neither side reveals a key. Authentication does not encrypt
the connection; TLS does.

Nodes can also derive TLS certificates from the secret. An attacker in the middle could strip that ability from a hello,
since the proof covers the nonces but not the list of features. So a side that can use such TLS announces it at the end
of its nonce (`TLS_MARK`), as TLS 1.3 does against downgrades (RFC 8446, section 4.1.3).
"""

import hashlib
import hmac
from dataclasses import replace
from typing import Final

from swimring._internal.value_class import value_class
from swimring.codec import encode

from .frames import MAGIC, Kind, frame
from .handshake import TUNNEL, Hello, HelloRefused, RefusalCode

NONCE_SIZE: Final = 32
KEY_ID_SIZE: Final = 4
TLS_MARK: Final = b"SWIMTLS\x01"
"""The end of the nonce of a side that would use derived TLS on this connection."""


@value_class
class Secret:
    """Keys and nonce with which one side of a connection authenticates."""

    keys: tuple[bytes, ...]
    """At least one key of 32 bytes, the preferred one first."""
    nonce: bytes
    """32 random bytes, drawn for this connection."""
    required: bool = True
    """Whether to refuse a peer without a proof. False while a running cluster is given its secret."""
    admits_guests: bool = False
    """Whether to pass a peer that has no secret at all, because the caller judges it by its certificate."""
    inside_tls: bool = False
    """Whether the connection has TLS that is derived from the secret."""
    requires_tls: bool = False
    """Whether to refuse the peer unless the connection has that."""

    def __repr__(self) -> str:
        return f"<Secret of {len(self.keys)} keys>"

    @property
    def key_ids(self) -> tuple[bytes, ...]:
        """The public ids of the keys, as in encrypted gossip."""
        return tuple(key_id(key) for key in self.keys)

    def select_key(self, peer: Hello) -> bytes | None:
        """Return the first of our keys that the peer has, or None for a peer that is accepted without a proof.

        Raises:
            HelloRefused: a proof is required, and the peer has no secret or none of our keys; or the connection is not
                encrypted as it should be.
        """
        for key in self.keys:
            if peer.nonce and key_id(key) in peer.key_ids:
                self._check_encryption(peer)
                return key
        if not self.required or (self.admits_guests and not peer.nonce):
            return None
        if not peer.nonce:
            reason = f"this cluster has a secret and {peer.node} has none: give it the secret (--secret-file)"
            raise HelloRefused(RefusalCode.SECRET, reason)
        offered = ", ".join(each.hex() for each in peer.key_ids)
        known = ", ".join(each.hex() for each in self.key_ids)
        raise HelloRefused(RefusalCode.SECRET, f"{peer.node} has another secret: key {offered}; known here: {known}")

    def _check_encryption(self, peer: Hello) -> None:
        can_encrypt = peer.nonce.endswith(TLS_MARK)
        if self.inside_tls:
            if can_encrypt:
                return
            # Anyone can open TLS to a listener, and pass on the hello and the proof of a dialler that is plain.
            reason = f"{peer.node} does not encrypt: a relay has put TLS around its connection"
        elif can_encrypt and self.nonce.endswith(TLS_MARK):
            reason = "both sides can encrypt, so a connection in plain text is refused"
        elif self.requires_tls:
            reason = (
                f"encryption is required, and {peer.node} connects in plain text: "
                "it needs a current release, the extra 'seal', and --encrypt auto or require"
            )
        else:
            return
        raise HelloRefused(RefusalCode.PLAIN, reason)


class Handshake:
    """The frames with which one side opens a connection. A proof names its side, so it cannot be sent back."""

    def __init__(self, hello: Hello, secret: Secret | None, *, dialled: bool) -> None:
        self.hello = hello if secret is None else replace(hello, nonce=secret.nonce, key_ids=secret.key_ids)
        """The hello of this side. That of a listener is complete only after `answer`."""
        self.expected_proof = b""
        """What the dialler has to send after the listener's `answer`; empty if the connection is open without it."""
        self._secret = secret
        self._dialled = dialled
        self._key: bytes | None = None

    def greeting(self) -> list[bytes]:
        """Return the first bytes of this side."""
        return [bytes([MAGIC]), frame(Kind.HELLO, 0, 0, self.hello.to_bytes())]

    def select_key(self, peer: Hello) -> bytes | None:
        """Choose the key as `Secret.select_key` does, and return its id."""
        self._key = None if self._secret is None else self._secret.select_key(peer)
        return None if self._key is None else key_id(self._key)

    def answer(self, peer: Hello) -> list[bytes]:
        """Return the frames that answer the peer's hello; raises `HelloRefused` if its proof is wrong."""
        return self._answer_listener(peer) if self._dialled else self._answer_dialler(peer)

    def _answer_listener(self, peer: Hello) -> list[bytes]:
        if self._key is None:
            return []
        check_proof(peer.proof, make_proof(self._key, dialler=self.hello, listener=peer, by_dialler=False), peer)
        return [frame(Kind.PROOF, 0, 0, make_proof(self._key, dialler=self.hello, listener=peer, by_dialler=True))]

    def _answer_dialler(self, peer: Hello) -> list[bytes]:
        if TUNNEL in peer.features:
            self.hello = replace(self.hello, features=(*self.hello.features, TUNNEL))
        if self._key is None:  # the dialler is accepted without a proof, so this side answers as one without a secret
            self.hello = replace(self.hello, nonce=b"", key_ids=())
        else:
            proof = make_proof(self._key, dialler=peer, listener=self.hello, by_dialler=False)
            self.expected_proof = make_proof(self._key, dialler=peer, listener=self.hello, by_dialler=True)
            self.hello = replace(self.hello, key_ids=(key_id(self._key),), proof=proof)
        return self.greeting()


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
