"""SPIFFE ids, and the one that a certificate has (the standards "SPIFFE ID" and "X509-SVID" of spiffe.io).

A SPIFFE id is a URI such as ``spiffe://shop.example/orders``, which names a program in its certificate. TLS has
verified the signature before a certificate comes here. The standard demands exactly one URI, and forbids certificates
that can sign others.
"""

import re
from typing import Final

lazy from cryptography import x509  # optional: see `require_x509`

from swimring._internal.value_class import value_class
from swimring.errors import MissingExtra

_ID: Final = re.compile(r"spiffe://[a-z0-9._-]+(/(?!\.\.?(/|$))[A-Za-z0-9._-]+)+")
"""A trust domain, and a path of at least one segment. No segment is "." or ".."."""


@value_class
class CertifiedId:
    """The SPIFFE id of a certificate, or the reason why it has none."""

    spiffe_id: str = ""
    fault: str = ""


def is_spiffe_id(text: str) -> bool:
    """Return whether ``text`` is the SPIFFE id of a program: a trust domain and a path."""
    return _ID.fullmatch(text) is not None


def require_x509() -> None:
    """Raise `MissingExtra` unless certificates can be parsed. `ssl` does not show their flags."""
    try:
        import cryptography  # noqa: F401, PLC0415 - optional
    except ImportError as error:
        # The extra "seal", which is for encrypted gossip, installs this library.
        raise MissingExtra("seal", "cryptography") from error


def read_certified_id(certificate: bytes | None) -> CertifiedId:
    """Return the id of a certificate in DER; None stands for a connection without TLS."""
    if certificate is None:
        return CertifiedId(fault="there is no certificate")
    try:
        extensions = [extension.value for extension in x509.load_der_x509_certificate(certificate).extensions]
    except (ValueError, x509.DuplicateExtension, x509.InvalidVersion, x509.UnsupportedGeneralNameType) as error:
        return CertifiedId(fault=f"the certificate cannot be parsed: {error}")
    uris: list[str] = []
    for extension in extensions:
        match extension:
            case x509.BasicConstraints(ca=True):
                return CertifiedId(fault="the certificate has the CA flag")
            case x509.KeyUsage(key_cert_sign=True) | x509.KeyUsage(crl_sign=True):
                return CertifiedId(fault="the certificate has the key usage keyCertSign or cRLSign")
            case x509.SubjectAlternativeName():
                uris = extension.get_values_for_type(x509.UniformResourceIdentifier)
    if len(uris) != 1:
        return CertifiedId(fault=f"the certificate has {len(uris)} URIs, and needs exactly one")
    if not is_spiffe_id(uris[0]):
        return CertifiedId(fault=f"the URI {uris[0]!r:.100} of the certificate is no SPIFFE id with a path")
    return CertifiedId(spiffe_id=uris[0])
