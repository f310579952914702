"""Which certificates a program starts with, and when it reads them again."""

from __future__ import annotations

import codecs
import dataclasses
import logging
import ssl
import traceback
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from swimring.certificates.settings import Certificates, TlsMode, are_credentials_refused
from swimring.errors import ConfigError
from swimring.node.watches.certificate_expiry import warn_of_expiry
from tests.support.access.certificate_authority import LONG_AGO, Authority, sign, store


def serial(certificates: Certificates) -> int:
    """Return the serial number of the certificate that a dialling peer gets."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = certificates.accepting(there, back)
    client = certificates.dialling(back, there, "anybody.example")
    for side in (client, server, client, server):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
    shown = client.getpeercert(binary_form=True)
    assert shown is not None
    return x509.load_der_x509_certificate(shown).serial_number


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "dials", "required"), [("accept", 0, 0), ("prefer", 1, 0), ("require", 1, 1)])
def test_the_mode_says_how_to_dial_and_what_is_refused(tmp_path: Path, mode: str, dials: bool, required: bool) -> None:
    certificates = Certificates(Authority(tmp_path).issue(mode=mode))
    assert (certificates.dials, certificates.required) == (dials, required)
    assert certificates.mode is TlsMode(mode)
    assert Certificates(Authority(tmp_path).issue(mode=mode.title())).mode is TlsMode(mode)


@pytest.mark.slow
def test_an_unknown_mode_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="use accept, prefer, require"):
        Certificates(Authority(tmp_path).issue(mode="sometimes"))


@pytest.mark.slow
@pytest.mark.parametrize("which", ["cert", "key", "ca"])
def test_a_file_that_is_missing_or_no_pem_is_named(tmp_path: Path, which: str) -> None:
    settings = Authority(tmp_path).issue()
    files: dict[str, Any] = {which: tmp_path / "nowhere"}
    with pytest.raises(ConfigError, match=f"tls-{which}: .*no such file"):
        Certificates(dataclasses.replace(settings, **files))
    (tmp_path / "rubbish").write_text("rubbish")
    (tmp_path / "rubbish").chmod(0o600)
    files = {which: tmp_path / "rubbish"}
    with pytest.raises(ConfigError, match=r"tls-.*rubbish.*PEM"):
        Certificates(dataclasses.replace(settings, **files))


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "warns"), [(0o400, False), (0o440, False), (0o640, False), (0o444, True)])
def test_a_mounted_key_is_used_and_a_warning_says_if_all_users_can_read_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, mode: int, warns: bool
) -> None:
    settings = Authority(tmp_path).issue()
    (tmp_path / "node.key.pem").chmod(mode)
    Certificates(settings)
    assert ("chmod o-r" in caplog.text) == warns


@pytest.mark.slow
def test_a_key_that_all_users_may_change_is_refused_and_the_remedy_named(tmp_path: Path) -> None:
    settings = Authority(tmp_path).issue()
    (tmp_path / "node.key.pem").chmod(0o646)
    with pytest.raises(ConfigError, match=r"mode 0646.*chmod 600"):
        Certificates(settings)


@pytest.mark.slow
@pytest.mark.parametrize("which", ["cert", "key", "ca"])
def test_a_pem_file_with_a_byte_order_mark_is_named(tmp_path: Path, which: str) -> None:
    settings = Authority(tmp_path).issue()
    path = Path(getattr(settings, which))
    path.write_bytes(codecs.BOM_UTF8 + path.read_bytes())
    with pytest.raises(ConfigError, match=f"tls-{which}: .*without a byte-order mark"):
        Certificates(settings)


@pytest.mark.slow
@pytest.mark.parametrize("which", ["cert", "key", "ca"])
def test_pem_text_in_the_place_of_its_path_is_not_quoted(tmp_path: Path, which: str) -> None:
    settings = Authority(tmp_path).issue()
    text = Path(settings.key).read_text()
    values: dict[str, Any] = {which: text}
    with pytest.raises(ConfigError) as caught:
        Certificates(dataclasses.replace(settings, **values))
    shown = "".join(traceback.format_exception(caught.value)) + repr(caught.value)
    assert not any(line in shown for line in text.splitlines())


def test_a_key_of_another_certificate_is_refused(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    one, other = authority.issue("one"), authority.issue("other")
    with pytest.raises(ConfigError, match=r"the key that belongs to .*one\.cert"):
        Certificates(dataclasses.replace(one, key=other.key))


@pytest.mark.slow
def test_a_key_with_a_passphrase_is_refused_instead_of_asking_for_it(tmp_path: Path) -> None:
    settings = Authority(tmp_path).issue()
    path = tmp_path / "node.key.pem"
    key = serialization.load_pem_private_key(path.read_bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"sesame")
    path.write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, encryption)
    )
    with pytest.raises(ConfigError, match="without a passphrase"):
        Certificates(settings)


@pytest.mark.slow
def test_a_certificate_that_peers_would_refuse_is_a_config_error(tmp_path: Path) -> None:
    authority, foreign = Authority(tmp_path), Authority(tmp_path, "foreign")
    with pytest.raises(ConfigError, match="has expired"):
        Certificates(authority.issue(not_after=LONG_AGO))
    with pytest.raises(ConfigError, match=r"signed by .*unable to get local issuer"):
        Certificates(authority.issue(ca=foreign.file))


@pytest.mark.slow
def test_a_renewed_certificate_is_used_by_the_next_handshake(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    certificates = Certificates(authority.issue())
    first = serial(certificates)
    assert serial(certificates) == first
    authority.issue()
    second = serial(certificates)
    assert second != first
    authority.issue()
    certificates.reload()
    assert serial(certificates) not in {first, second}


@pytest.mark.slow
def test_unusable_files_change_nothing_and_cause_one_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    authority = Authority(tmp_path)
    certificates = Certificates(authority.issue())
    first = serial(certificates)
    other = authority.issue("other")  # as if the certificate had been renewed, and its key not yet
    (tmp_path / "node.cert.pem").write_bytes((tmp_path / "other.cert.pem").read_bytes())
    with caplog.at_level(logging.INFO, logger="swimring.certificates"):
        assert serial(certificates) == serial(certificates) == first
        assert [record.levelname for record in caplog.records] == ["WARNING"]
        (tmp_path / "node.key.pem").write_bytes((tmp_path / "other.key.pem").read_bytes())
        assert serial(certificates) == serial(Certificates(other))
        assert [record.levelname for record in caplog.records] == ["WARNING", "INFO"]
    (tmp_path / "node.cert.pem").unlink()
    with pytest.raises(ConfigError, match="no such file"):
        certificates.reload()
    assert serial(certificates) == serial(Certificates(other))


def make_chain(folder, *, root_days=1000, intermediate_days=1000, trusts="intermediate"):
    """Return the settings of production, and those of staging. Each has an intermediate authority below one root."""
    root = sign("root", None, days=root_days, is_authority=True)
    made = []
    for name in ("production", "staging"):
        intermediate = sign(name, root, days=intermediate_days, is_authority=True)
        anchor = intermediate if (name, trusts) == ("production", "intermediate") else root
        made.append(store(folder / name, [sign("node", intermediate, days=1000), intermediate], [anchor]))
    return made


def shake_hands(accepting, dialling):
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = [Certificates(dialling).dialling(back, there, "host"), Certificates(accepting).accepting(there, back)]
    for side in sides * 2:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()


@pytest.mark.slow
def test_an_intermediate_authority_is_trusted_alone_and_admits_no_sister(tmp_path):
    production, staging = make_chain(tmp_path)
    shake_hands(production, production)
    for sides in (production, staging), (staging, production):
        with pytest.raises(ssl.SSLCertVerificationError) as refused:
            shake_hands(*sides)
        assert are_credentials_refused(refused.value)
    shake_hands(*make_chain(tmp_path, trusts="root"))  # which is why the manual says to leave the root out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("chain", "expiring"),
    [
        ({"intermediate_days": 10}, ["production"]),
        ({"intermediate_days": 10, "trusts": "root"}, ["production"]),
        ({"root_days": 10, "trusts": "root"}, ["root"]),
        ({"root_days": 10}, []),
    ],
)
async def test_a_node_warns_of_the_earliest_end_in_its_chain(tmp_path, caplog, autojump_clock, chain, expiring):
    certificates = Certificates(make_chain(tmp_path, **chain)[0])
    issued = datetime.now(UTC).timestamp()
    with trio.move_on_at(8.5 * 86_400):
        await warn_of_expiry(certificates, SimpleNamespace(wall_ms=lambda: 1000 * (issued + trio.current_time())))
    text = "the authority {!r} above the certificate of this node expires in 2.0 days: renew it"
    assert caplog.messages == [text.format(name) for name in expiring]


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("has_intermediate", [False, True])
@pytest.mark.parametrize(("signer", "keeps_key", "days"), [(0, False, 10), (1, False, 900), (0, True, 900)])
def test_of_two_authorities_of_one_name_the_signer_counts(tmp_path, order, has_intermediate, signer, keeps_key, days):
    old = sign("root", None, days=10, is_authority=True)
    roots = [old, sign("root", None, days=900, is_authority=True, key=old[1] if keeps_key else None)]
    between = [sign("team", roots[signer], days=500, is_authority=True)] * has_intermediate
    own = sign("node", between[0] if between else roots[signer], days=100)
    chain = Certificates(store(tmp_path, [own, *between], roots[::order]))._chain()
    assert [(one.ends - one.begins) / 86_400 for one in chain] == [100, *[500] * has_intermediate, days]


@pytest.mark.slow
def test_files_that_could_not_be_used_are_tried_again_without_a_change_or_a_further_warning(tmp_path, caplog):
    authority = Authority(tmp_path)
    certificates = Certificates(authority.issue())
    first = serial(certificates)
    key = Path(authority.issue().key)
    key.chmod(0o666)
    assert serial(certificates) == serial(certificates) == first
    key.chmod(0o600)  # as the passing of time, this changes neither size nor time of the file
    assert serial(certificates) != first
    assert [one.event for one in caplog.records if one.levelno > logging.INFO] == ["certificates.refused"]


@pytest.mark.slow
def test_only_the_removal_of_an_authority_outdates_earlier_handshakes(tmp_path):
    authority = Authority(tmp_path)
    certificates = Certificates(authority.issue())
    alone = authority.file.read_bytes()
    first, _ = certificates.for_dialling("host")
    authority.issue()
    authority.trust_also(Authority(tmp_path, "other"))
    second, _ = certificates.for_dialling("host")
    authority.file.write_bytes(b"# a comment\r\n" + authority.file.read_bytes().replace(b"\n", b"\r\n"))
    certificates.reload()
    assert [certificates._why_outdated(one) for one in (first, second)] == ["", ""]
    authority.file.write_bytes(alone)
    certificates.reload()
    assert [certificates._why_outdated(one) for one in (first, second)] == ["", "an authority was removed"]
