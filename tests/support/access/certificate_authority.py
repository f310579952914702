"""A certificate authority for tests, which writes files."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import trustme
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from swimring.certificates import TlsSettings
from swimring.testing import allow

if TYPE_CHECKING:
    from pathlib import Path

LONG_AGO = datetime(2001, 1, 1, tzinfo=UTC)


class Authority:
    """An authority that writes its certificates to ``folder``."""

    @allow("the certificate is written to a file")
    def __init__(self, folder: Path, name: str = "ca") -> None:
        self.folder = folder
        self.ca = trustme.CA()
        self.file = folder / f"{name}.pem"
        self.ca.cert_pem.write_to_path(self.file)

    @allow("the file is read and written")
    def trust_also(self, other: Authority) -> None:
        """Add ``other`` to the trusted authorities in the file of this one."""
        self.file.write_bytes(self.file.read_bytes() + other.file.read_bytes())

    @allow("simulated nodes read their certificates from files")
    def issue(self, name: str = "node", *hosts: str, **settings: Any) -> TlsSettings:
        """Write a certificate for ``hosts`` to the files of ``name``, and return settings that use them."""
        expires = settings.pop("not_after", None)
        signed = self.ca.issue_cert(*(hosts or ("anybody.example",)), not_after=expires)
        cert, key = self.folder / f"{name}.cert.pem", self.folder / f"{name}.key.pem"
        cert.write_bytes(b"".join(blob.bytes() for blob in signed.cert_chain_pems))
        key.touch(mode=0o600)
        key.write_bytes(signed.private_key_pem.bytes())
        return TlsSettings(cert=cert, key=key, ca=settings.pop("ca", self.file), **settings)


def sign(name, issuer, *, days, is_authority=False, key=None):
    """Return a certificate and its key. ``issuer`` is such a pair, or None. trustme cannot date an authority."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    signer, signing_key = (subject, key) if issuer is None else (issuer[0].subject, issuer[1])
    begins = datetime.now(UTC) - timedelta(minutes=1)
    builder = x509.CertificateBuilder(
        signer, subject, key.public_key(), x509.random_serial_number(), begins, begins + timedelta(days)
    )
    builder = builder.add_extension(x509.BasicConstraints(is_authority, None), critical=True)
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    signed_by = x509.AuthorityKeyIdentifier.from_issuer_public_key(signing_key.public_key())
    builder = builder.add_extension(signed_by, critical=False)
    return builder.sign(signing_key, SHA256()), key


def store(folder, chain, authorities):
    """Write results of `sign` as cert-manager does, and return the settings that use them."""
    folder.mkdir(exist_ok=True)
    tls = TlsSettings(cert=folder / "tls.crt", key=folder / "tls.key", ca=folder / "ca.crt")
    tls.key.touch(mode=0o600)
    tls.key.write_bytes(chain[0][1].private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    for file, signed in (tls.cert, chain), (tls.ca, authorities):
        file.write_bytes(b"".join(one.public_bytes(Encoding.PEM) for one, _ in signed))
    return tls
