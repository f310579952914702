"""TLS 1.3 for a cluster that has a shared secret and no certificates of its own.

From each key of the secret, every node derives the same certificate authority. A keyring has several keys while they
are rotated, so the two sides of a connection first have to agree on one:

1. The dialler lists the ids of its keys in the TLS server name, as in ``ID1.ID2.swimring``.
2. The listener picks a key that it has too, and presents a certificate of that key's authority. This proves that the
listener has the key.
3. The dialler proves the same in the *hello*, swimring's first message inside TLS. A client certificate cannot do that,
because `ssl` cannot choose one after the listener has picked the key.
"""

import enum
import os
import ssl
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

lazy from cryptography import x509  # optional: the extra `seal`
lazy from cryptography.hazmat.primitives import serialization  # optional: the extra `seal`
lazy from cryptography.hazmat.primitives.asymmetric import ec
lazy from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
lazy from cryptography.hazmat.primitives.hashes import SHA256
lazy from cryptography.hazmat.primitives.kdf.hkdf import HKDF
lazy from cryptography.hazmat.primitives.serialization import Encoding

from swimring.errors import ConfigError
from swimring.mux import TLS_MARK, Secret
from swimring.security import Keyring, key_id, require_seal

_DOMAIN: Final = "swimring"
_P256_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_OPEN_FILES: Final = Path("/proc/self/fd")


class Encryption(enum.Enum):
    """Use of the TLS that a node or client derives from its secret."""

    AUTO = "auto"
    """Encrypt with every peer that can, and accept the others in plain text."""
    REQUIRE = "require"
    """Refuse peers that do not encrypt."""
    OFF = "off"
    """Do not encrypt, because the network does."""


def read_encryption(encrypt: object, *, has_secret: bool, has_certificates: bool) -> Encryption:
    """Return the meaning of the setting ``encrypt``: `Encryption.OFF` without a secret, or with own certificates.

    Raises:
        ConfigError: it is no known word, or requires encryption without a means for it.
    """
    try:
        wanted = encrypt if isinstance(encrypt, Encryption) else Encryption(str(encrypt).lower())
    except ValueError:
        raise ConfigError("encrypt", encrypt, f"use {', '.join(each.value for each in Encryption)}") from None
    if wanted is Encryption.REQUIRE and not (has_secret or has_certificates):
        raise ConfigError("encrypt", wanted.value, "encryption needs the secret of the cluster (--secret-file)")
    return wanted if has_secret and not has_certificates else Encryption.OFF


class _ListeningContext(ssl.SSLContext):
    """A context with the certificate of one key."""

    key_id: bytes


class DerivedCertificates:
    """The TLS contexts of a keyring. Each handshake uses the keys that the keyring has at that moment."""

    def __init__(self, keyring: Keyring, *, required: bool) -> None:
        """Derive from ``keyring``. If TLS is ``required``, calls over plain TCP are refused.

        Raises:
            MissingExtra: the package ``cryptography`` is not installed.
        """
        require_seal()
        self.required: Final = required
        self._keyring = keyring
        self._listening: dict[bytes, _ListeningContext] = {}
        # Each accepted connection begins with this context, until `_pick_key` swaps in the one with the right key.
        self._reception = _context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        self._reception.sni_callback = self._pick_key
        self._reception.sslobject_class = _AcceptedTls
        self._trusted = keyring.keys
        self._dialling = _dialling_context(self._trusted)

    def __repr__(self) -> str:
        return f"<DerivedCertificates of {self._keyring}>"

    def accepting(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> ssl.SSLObject:
        """Return the TLS object of an accepted connection."""
        return self._reception.wrap_bio(incoming, outgoing, server_side=True)

    def dialling(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, host: str) -> ssl.SSLObject:
        """Return the TLS object of a dialled connection."""
        context, name = self.for_dialling(host)
        return context.wrap_bio(incoming, outgoing, server_hostname=name)

    def for_dialling(self, _host: str) -> tuple[ssl.SSLContext, str]:
        """Return the context for dialling any host, and the server name, which lists the ids of all keys."""
        if self._trusted != self._keyring.keys:
            self._trusted = self._keyring.keys
            self._dialling = _dialling_context(self._trusted)
        return self._dialling, ".".join((*(each.hex() for each in self._keyring.ids), _DOMAIN))

    def bind(self, secret: Secret, tls: ssl.SSLObject | None) -> Secret:
        """Return ``secret`` as the hello of one connection has to use it. ``tls`` is None for a plain connection.

        The nonce gets a mark that says that this side can use TLS. Two sides that both have the mark refuse to go on in
        plain text, so an attacker between them cannot strip TLS off.
        """
        marked = replace(secret, nonce=secret.nonce[: -len(TLS_MARK)] + TLS_MARK, requires_tls=self.required)
        if tls is None:
            return marked
        # Only the key of the handshake may sign the hello. Otherwise an attacker with an old key, which the dialler
        # still accepts, could pose as the listener and pass the dialler's proof on to the real one.
        picked = _picked_key(tls)
        keys = tuple(key for key in secret.keys if key_id(key) == picked)
        return replace(marked, keys=keys, required=True, inside_tls=True)

    def _pick_key(self, tls: ssl.SSLObject | ssl.SSLSocket, name: str | None, _context: object) -> int | None:
        """Present the certificate of the first key that the dialler names, or return the alert for none."""
        *offered, domain = (name or "").split(".")
        if domain != _DOMAIN:
            return ssl.ALERT_DESCRIPTION_HANDSHAKE_FAILURE
        keys = self._keyring.keys
        key = next((key for key in keys if key_id(key).hex() in offered), None)
        if key is None:
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        if key not in self._listening:
            self._listening = {known: context for known, context in self._listening.items() if known in keys}
            self._listening[key] = _listening_context(key)
        tls.context = self._listening[key]
        return None


class _AcceptedTls(ssl.SSLObject):
    """Refuses a server name that is not ASCII without a traceback.

    Python cannot pass such a name to ``sni_callback``. It fails the handshake, which the listener logs and counts, but
    it also prints the error through `sys.unraisablehook`, without a limit.
    """

    _hook_lock: Final = threading.Lock()  # nodes in several threads must not restore each other's hook

    def do_handshake(self) -> None:
        thread = threading.get_ident()

        def report_others(unraisable: sys.UnraisableHookArgs) -> None:
            if unraisable.exc_type is not UnicodeDecodeError or threading.get_ident() != thread:
                earlier(unraisable)

        with self._hook_lock:
            earlier = sys.unraisablehook
            sys.unraisablehook = report_others
            try:
                super().do_handshake()
            finally:
                sys.unraisablehook = earlier


def _picked_key(tls: ssl.SSLObject) -> bytes:
    """Return the id of the key whose authority has signed the listener's certificate."""
    if isinstance(tls.context, _ListeningContext):
        return tls.context.key_id
    certificate: Any = tls.getpeercert()
    # The first field of the issuer is its common name, which `_certificate` has set to the id of the key. No
    # intermediate certificate can forge that name, because the authorities have a path length of 0.
    return bytes.fromhex(certificate["issuer"][0][0][1])


def _context(context: ssl.SSLContext) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    if context.protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # a resumed session would outlive the removal of its key
    return context


def _dialling_context(keys: tuple[bytes, ...]) -> ssl.SSLContext:
    context = _context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    context.load_verify_locations(cadata=b"".join(_certificate(key) for key in keys).decode())
    return context


def _listening_context(key: bytes) -> _ListeningContext:

    own = ec.generate_private_key(ec.SECP256R1())
    password = ssl.RAND_bytes(32).hex().encode()
    private = own.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(password)
    )
    context = _ListeningContext(ssl.PROTOCOL_TLS_SERVER)
    context.key_id = key_id(key)
    with _scratch_file() as path:  # `ssl` reads a private key from a file only
        path.write_bytes(_certificate(key, own) + private)
        _context(context).load_cert_chain(path, password=password)
    return context


@contextmanager
def _scratch_file() -> Iterator[Path]:
    """Yield the path of a file for the length of the block: in memory where the system has such files."""
    if hasattr(os, "memfd_create") and _OPEN_FILES.is_dir():
        with open(os.memfd_create("swimring"), "rb") as file:  # noqa: PTH123 - a descriptor
            yield _OPEN_FILES / str(file.fileno())
    else:
        with tempfile.TemporaryDirectory() as folder:
            yield Path(folder, "certificate.pem")


def _certificate(key: bytes, holder: EllipticCurvePrivateKey | None = None) -> bytes:
    """Return in PEM the certificate that the authority of ``key`` issues to ``holder``, or to itself."""
    # 128 bits more than the order has make the bias of the remainder negligible (FIPS 186-5, A.2.1).
    number = int.from_bytes(HKDF(SHA256(), length=48, salt=None, info=b"swimring tls authority").derive(key))
    authority = ec.derive_private_key(number % (_P256_ORDER - 1) + 1, ec.SECP256R1())
    issuer = x509.Name.from_rfc4514_string(f"CN={key_id(key).hex()}")
    is_authority = holder is None
    builder = x509.CertificateBuilder(
        issuer_name=issuer,
        subject_name=issuer if is_authority else x509.Name.from_rfc4514_string(f"CN={_DOMAIN}"),
        public_key=(holder or authority).public_key(),
        serial_number=1 if is_authority else 2,
        not_valid_before=datetime(1950, 1, 1, tzinfo=UTC),  # the whole range of X.509, so that no clock matters
        not_valid_after=datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC),
    ).add_extension(x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None), critical=True)
    return builder.sign(authority, SHA256()).public_bytes(Encoding.PEM)
