"""Encrypted packets ("boxes"): AES-256-GCM with a subkey for each sender, and protection against replays.

The parts of a box, with their sizes in bytes:

    prefix | key id, 4 | salt, 16 | counter, 8 | minute, 4 | ciphertext | tag, 16

The caller supplies the prefix, such as a first byte and a length. The subkey is HKDF-SHA256 of the key, the salt and
the cluster's name. The nonce is the counter. The tag also authenticates everything before the ciphertext, and a purpose
that is not sent, so that a box which was made for one use cannot be opened for another.

The salt is random and identifies the sender, so senders that share a key never share a subkey and a nonce. The minute
is the sender's wall clock. A receiver refuses a box whose counter it has seen, or whose minute is more than 5 off its
own clock. To *seal* is to encrypt, and to *open* is to check and decrypt.
"""

import enum
import struct
from typing import Final

lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM
lazy from cryptography.hazmat.primitives.hashes import SHA256
lazy from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from swimring._internal.value_class import value_class
from swimring.errors import GossipRefused, MissingExtra

from .keyring import KEY_ID_SIZE, KEY_SIZE, Keyring
from .replay_window import Windows

SEALED_MAGIC: Final = 0xD1
SALT_SIZE: Final = 16
TAG_SIZE: Final = 16
_HEADER: Final = struct.Struct(f">{KEY_ID_SIZE}s{SALT_SIZE}sQI")
BOX_OVERHEAD: Final = _HEADER.size + TAG_SIZE
"""Difference between the size of a box and that of its prefix and plaintext: 48 bytes."""
NEW_KEY: Final = b"new key"
"""Purpose of a box with a new key for the receiver's keyring."""
MAX_SENDERS: Final = 4096
MAX_MINUTES_OFF: Final = 5
_COUNTER_LIMIT: Final = 1 << 64
_MINUTE_LIMIT: Final = 1 << 32


# To turn encryption on without downtime, deploy the three modes one after the other, in this order.
class Sealing(enum.Enum):
    """Use of encryption by a node with a secret. A running cluster is restarted one member at a time."""

    ACCEPT = "accept"
    """Send plain gossip, accept plain and encrypted gossip."""
    PREFER = "prefer"
    """Send encrypted gossip, accept plain and encrypted gossip."""
    REQUIRE = "require"
    """Send and accept encrypted gossip only."""


class SealRefused(GossipRefused):
    """A box was refused.

    Attributes:
        reason: one of ``truncated``, ``key``, ``seal``, ``replay``, ``time``.
    """


@value_class
class Decrypted:
    """The content of a box, and the fields of its header."""

    plaintext: bytes
    key_id: bytes
    salt: bytes
    counter: int


class Sealer:
    """Encrypts the packets of one sender. It never uses a counter twice."""

    def __init__(self, keyring: Keyring, *, cluster: str, salt: bytes) -> None:
        """Encrypt for ``cluster``. The ``salt`` is 16 random bytes that no other object uses."""
        self.salt: Final = salt
        self._keyring = keyring
        self._cluster = cluster
        self._counter = 0
        self._ciphers: dict[bytes, AESGCM] = {}

    def seal(
        self, plaintext: bytes, *, minute: int, prefix: bytes = b"", purpose: bytes = b"", key_id: bytes | None = None
    ) -> bytes:
        """Return ``prefix`` and the box of ``plaintext``.

        The key is that of ``key_id`` if it is in the keyring, else the primary key.
        """
        if key_id is None or self._keyring.get(key_id) is None:
            key_id = self._keyring.primary
        assert self._counter < _COUNTER_LIMIT
        counter = self._counter
        self._counter = self._counter + 1
        head = prefix + _HEADER.pack(key_id, self.salt, counter, minute % _MINUTE_LIMIT)
        return head + self._cipher(key_id).encrypt(_nonce(counter), plaintext, head + purpose)

    def _cipher(self, key_id: bytes) -> AESGCM:
        cipher = self._ciphers.get(key_id)
        if cipher is None:
            key = self._keyring.get(key_id)
            assert key is not None
            cipher = self._ciphers[key_id] = _cipher(key, self.salt, self._cluster)
        return cipher


class Opener:
    """Decrypts the packets of all senders of a cluster, each packet once."""

    def __init__(self, keyring: Keyring, *, cluster: str, senders: int = MAX_SENDERS) -> None:
        """Keep the counters of the ``senders`` that sent most recently."""
        self._keyring = keyring
        self._cluster = cluster
        self._windows: Windows[tuple[bytes, bytes]] = Windows(senders)
        self._ciphers: dict[tuple[bytes, bytes], AESGCM] = {}  # of authentic senders only, the most recent one last
        self._senders = senders

    def open(self, box: bytes, *, minute: int, start: int = 0, purpose: bytes = b"") -> Decrypted:
        """Decrypt ``box``, which begins with a prefix of ``start`` bytes. A box can be opened once.

        Raises:
            SealRefused: the box is too short or too old, has an unknown key, is not authentic, or was opened before.
        """
        opened = self.peek(box, minute=minute, start=start, purpose=purpose)
        self._windows.take((opened.key_id, opened.salt), opened.counter)
        return opened

    def peek(self, box: bytes, *, minute: int, start: int = 0, purpose: bytes = b"") -> Decrypted:
        """Decrypt ``box`` without recording its counter, for packets that are ordered by other means.

        Raises:
            SealRefused: as `open`.
        """
        if len(box) < start + BOX_OVERHEAD:
            raise SealRefused("truncated", "too short for a seal")
        key_id, salt, counter, sealed_at = _HEADER.unpack_from(box, start)
        off = abs(minute - sealed_at)
        if off > MAX_MINUTES_OFF:
            raise SealRefused("time", f"sealed {off} minutes off this clock: set the clocks of both machines")
        key = self._keyring.get(key_id)
        if key is None:
            raise SealRefused(
                "key",
                f"sealed with key {key_id.hex()}, which is not in this keyring ({self._known()}): "
                "install it here, or give the sender a key of this keyring",
            )
        if not self._windows.is_new((key_id, salt), counter):
            raise SealRefused("replay", "it arrived before")
        end_of_head = start + _HEADER.size
        # Deriving a subkey costs more than decrypting, so it is cached, but only for authentic senders.
        cipher = self._ciphers.pop((key_id, salt), None) or _cipher(key, salt, self._cluster)
        plaintext = _decrypt(cipher, counter, box[end_of_head:], box[:end_of_head] + purpose)
        self._ciphers[key_id, salt] = cipher
        if len(self._ciphers) > self._senders:
            del self._ciphers[next(iter(self._ciphers))]
        return Decrypted(plaintext=plaintext, key_id=key_id, salt=salt, counter=counter)

    def _known(self) -> str:
        return ", ".join(each.hex() for each in self._keyring.ids)


def require_seal() -> None:
    """Check that encryption is available.

    Raises:
        MissingExtra: the package ``cryptography`` is not installed.
    """
    try:
        import cryptography  # noqa: F401, PLC0415 - optional: only sealed clusters need it
    except ImportError as error:
        raise MissingExtra("seal", "cryptography") from error


def _cipher(key: bytes, salt: bytes, cluster: str) -> AESGCM:
    """Return the cipher of one sender."""
    require_seal()

    derivation = HKDF(algorithm=SHA256(), length=KEY_SIZE, salt=salt, info=b"swimring-seal" + cluster.encode())
    return AESGCM(derivation.derive(key))


def _decrypt(cipher: AESGCM, counter: int, sealed: bytes, associated: bytes) -> bytes:

    try:
        return cipher.decrypt(_nonce(counter), sealed, associated)
    except InvalidTag as error:
        raise SealRefused("seal", "not authentic: of another cluster, damaged on the way, or forged") from error


def _nonce(counter: int) -> bytes:
    return counter.to_bytes(12, "big")
