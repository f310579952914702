"""A small certificate authority in a folder, for clusters without cert-manager or SPIRE, and for tests."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

lazy from cryptography import x509  # needs the extra
lazy from cryptography.exceptions import UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives import hashes, serialization
lazy from cryptography.hazmat.primitives.asymmetric import ec, rsa
lazy from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPrivateKeyTypes as Key
lazy from cryptography.hazmat.primitives.serialization import load_pem_private_key
lazy from cryptography.x509.oid import ExtendedKeyUsageOID

from swimring._internal.platforms import Feature, has, locked_file
from swimring._internal.text_files import expand_home, read_file, read_private_file
from swimring.access import read_access_file, require_x509
from swimring.errors import ConfigError

from .settings import TlsSettings

AUTHORITY_DAYS: Final = 3653
CERTIFICATE_DAYS: Final = 90
_CLOCKS_MAY_DIFFER: Final = timedelta(hours=1)
_SETTING: Final = "folder"


def issue_certificate(
    identity: str, *, access: str | Path, folder: str | Path, days: int = CERTIFICATE_DAYS
) -> TlsSettings:
    """Write ``IDENTITY.pem`` and a new ``IDENTITY.key`` into ``folder``, and return the settings that use them. Blocks.

    In a folder without an authority, it first creates ``ca.pem`` and ``ca.key``. The holder of that key can take on
    every identity, so give a process only its own two files and ``ca.pem``.

    Args:
        identity: a name in the access file. The certificate gets its first SPIFFE id.
        access: the access file.
        folder: the folder of the authority.
        days: how long the certificate is valid, though never longer than the authority.

    Raises:
        ConfigError: the access file lacks the identity, or the folder or its authority cannot be used.
        MissingExtra: the extra ``seal`` is not installed.
    """
    require_x509()
    ids = read_access_file(access).ids
    if identity not in ids:
        raise ConfigError("identity", identity, f"one of those in {access}: {', '.join(ids)}")
    if type(days) is not int or days < 1:
        raise ConfigError("days", days, "a whole number, at least 1")
    folder = expand_home(folder, setting=_SETTING)
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with suppress(FileExistsError), (folder / ".gitignore").open("x", encoding="utf-8") as ignored:
            ignored.write("*\n")
        with _locked(folder):
            if not has_authority(folder):
                _issue(folder, "ca", days=AUTHORITY_DAYS)
            # `_issue` cuts the time to that of the authority. This bound only keeps the date from overflowing.
            _issue(folder, identity, days=min(days, 100 * AUTHORITY_DAYS), spiffe_id=ids[identity][0])
    except OSError as error:
        raise ConfigError(_SETTING, str(folder), f"a folder that can be written: {error.strerror}") from error
    return TlsSettings(
        cert=folder / f"{identity}.pem", key=folder / f"{identity}.key", ca=folder / "ca.pem", access=access
    )


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Keep other issuers out of ``folder``. Two first uses would each create an authority, and one would be lost."""
    if has(Feature.OPEN_FOLDERS):
        descriptor = os.open(folder, os.O_RDONLY)
    else:
        descriptor = os.open(folder / ".lock", os.O_RDWR | os.O_CREAT)
    with ExitStack() as held:
        held.callback(os.close, descriptor)
        with suppress(OSError):  # NFS locks no folders
            held.enter_context(locked_file(descriptor))
        yield


def has_authority(folder: Path) -> bool:
    """Return whether ``folder`` has an authority.

    Raises:
        ConfigError: it has only one of the two files. A new authority would lock out all certificates of the old one.
    """
    missing = [name for name in ("ca.pem", "ca.key") if not os.path.lexists(folder / name)]
    if len(missing) == 1:
        raise ConfigError(
            _SETTING, str(folder), f"one with both ca.pem and ca.key, or neither: {missing[0]} is missing"
        )
    return not missing


def _read_authority(folder: Path, now: datetime) -> tuple[x509.Certificate, Key]:

    try:
        key = load_pem_private_key(read_private_file(folder / "ca.key", setting=_SETTING), password=None)
        trusted = x509.load_pem_x509_certificates(read_file(folder / "ca.pem", setting=_SETTING)[0])
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise ConfigError(_SETTING, str(folder), "ca.pem and ca.key in PEM, the key without a passphrase") from error
    # While the authority is replaced, ca.pem has the old and the new one.
    authority = next((certificate for certificate in trusted if certificate.public_key() == key.public_key()), None)
    if authority is None or not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise ConfigError(_SETTING, str(folder), "a ca.key for ECDSA or RSA that belongs to ca.pem")
    if authority.not_valid_after_utc <= now:
        raise ConfigError(_SETTING, str(folder), "a new folder: the authority in this one has expired")
    return authority, key


def _key_id_of(authority: x509.Certificate, key: Key) -> x509.AuthorityKeyIdentifier:
    """Return the id that the authority gives its key (RFC 5280, 4.2.1.2). Not every tool derives it by SHA-1."""
    with suppress(x509.ExtensionNotFound):
        given = authority.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(given)
    return x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())


def _issue(folder: Path, name: str, *, days: int, spiffe_id: str = "") -> None:
    """Write a new key and its certificate: with ``spiffe_id`` that of an identity, else that of the authority."""
    now = datetime.now(UTC)
    is_authority = not spiffe_id
    key = ec.generate_private_key(ec.SECP256R1())
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    # Two authorities with one name could not stand in one ca.pem.
    common_name = f"swimring authority {key_id.digest[:4].hex()}" if is_authority else name
    # A common name has at most 64 characters, and each identity needs a subject of its own (RFC 5280, 4.1.2.6).
    parts = filter(None, (common_name[:64], common_name[64:]))
    issuer = subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, part) for part in parts])
    until = now + timedelta(days=days)
    usage = x509.KeyUsage(
        digital_signature=not is_authority, key_cert_sign=is_authority, crl_sign=False, content_commitment=False,
        key_encipherment=False, data_encipherment=False, key_agreement=False, encipher_only=False, decipher_only=False,
    )  # fmt: skip
    builder = (
        x509.CertificateBuilder()
        .add_extension(x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(key_id, critical=False)
    )
    signer: Key = key
    if spiffe_id:
        authority, signer = _read_authority(folder, now)
        issuer = authority.subject
        until = min(until, authority.not_valid_after_utc)
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        builder = (
            builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(spiffe_id)]), critical=False)
            .add_extension(_key_id_of(authority, signer), critical=False)
        )
    builder = builder.subject_name(subject).issuer_name(issuer).serial_number(x509.random_serial_number())
    builder = builder.public_key(key.public_key()).not_valid_before(now - _CLOCKS_MAY_DIFFER).not_valid_after(until)
    pem = serialization.Encoding.PEM
    certificate = builder.sign(signer, hashes.SHA256())
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    _replace(folder / f"{name}.key", private, mode=0o600)
    _replace(folder / f"{name}.pem", certificate.public_bytes(pem), mode=0o644)


def _replace(path: Path, content: bytes, *, mode: int) -> None:
    """Write a new file and rename it. A running node never reads half of it, and an old file's mode does not stay."""
    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")  # with mode 0600
    written = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(descriptor)
        written.chmod(mode)
        written.replace(path)
    finally:
        written.unlink(missing_ok=True)
