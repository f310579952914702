"""Certificates of `openssl` and of `swimring certificate`, the identities in them, and what a reload takes."""

import json
import shutil
import ssl
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from swimring import ConfigError, MissingExtra, NotJoined, TlsSettings, issue_certificate, open_node
from swimring.access import rights
from swimring.certificates import Certificates
from swimring.client import connect
from swimring.node.watches.certificate_expiry import warn_of_expiry
from tests.support.access.access_teams import ACCESS, SECRET, inventory, logged, orders, teams, who  # noqa: F401 - a fixture
from tests.support.system.command_runner import run  # noqa: F401 - a fixture

# ruff: noqa: F811 - the fixtures

ORDERS, INVENTORY = "spiffe://shop.test/ns/sales/sa/orders", "spiffe://shop.test/ns/stock/sa/inventory"
DAY = 86_400


def alone(tls, *services, **settings):
    return open_node(*services, listen="127.0.0.1:0", join=["127.0.0.1:1"], tls=tls, **settings)


# ------------------------------------------------------------------------------------------------------------ openssl


@pytest.fixture
def openssl(tmp_path):
    """A function that issues a certificate with the command `openssl`, and creates its authority at first use."""
    if shutil.which("openssl") is None:
        pytest.skip("openssl is not installed")
    (folder := tmp_path / "openssl").mkdir()
    (folder / "access.toml").write_text(ACCESS)
    (folder / "issued").touch()
    (folder / "ca.cnf").write_text(
        "[ca]\ndefault_ca=ca\ndatabase=issued\nserial=serial\nunique_subject=no\npolicy=names\n[names]\nCN=supplied\n"
    )
    new_key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"

    def command(line):
        subprocess.run(["openssl", *line.split()], cwd=folder, check=True, capture_output=True)

    def issue(name, *extensions, validity="-days 1", ca="ca"):
        if not (folder / f"{ca}.pem").exists():
            command(f"req -x509 {new_key} -subj /CN={ca} -keyout {ca}.key -out {ca}.pem")
        (folder / "extensions").write_text("\n".join(extensions))
        command(f"req -new {new_key} -subj /CN={name} -keyout {name}.key -out request")
        # `openssl x509` has no way to issue an expired certificate that works in all versions.
        authority = f"ca -batch -notext -config ca.cnf -outdir . -rand_serial -md sha256 -cert {ca}.pem"
        command(f"{authority} -keyfile {ca}.key -in request {validity} -extfile extensions -out {name}.pem")
        files = (folder / one for one in (f"{name}.pem", f"{name}.key", "ca.pem", "access.toml"))
        return TlsSettings(**dict(zip(("cert", "key", "ca", "access"), files, strict=True)))

    return issue


@pytest.mark.slow
async def test_certificates_of_openssl_have_their_identities(openssl):
    async with alone(openssl("inventory", f"subjectAltName=URI:{INVENTORY}"), inventory, secret=SECRET) as node:
        async with connect(node.me.address, tls=openssl("orders", f"subjectAltName=DNS:a.test,URI:{ORDERS}")) as mesh:
            assert await mesh.call(who, "k") == "orders"


WITHOUT_IDENTITY = {
    "has 2 URIs": [f"subjectAltName=URI:{ORDERS},URI:spiffe://shop.test/other"],
    "has 0 URIs": ["subjectAltName=DNS:orders"],
    "is no SPIFFE id with a path": ["subjectAltName=URI:spiffe://shop.test"],
    "has the CA flag": [f"subjectAltName=URI:{ORDERS}", "basicConstraints=CA:TRUE"],
    "keyCertSign": [f"subjectAltName=URI:{ORDERS}", "keyUsage=digitalSignature,keyCertSign"],
    "cRLSign": [f"subjectAltName=URI:{ORDERS}", "keyUsage=digitalSignature,cRLSign"],
    "spiffe://shop.test/unknown": ["subjectAltName=URI:spiffe://shop.test/unknown"],
}


@pytest.mark.slow
@pytest.mark.parametrize("cause", WITHOUT_IDENTITY)
async def test_a_certificate_without_an_identity_gives_the_cause_at_both_ends(openssl, cause):
    wrong = openssl("wrong", *WITHOUT_IDENTITY[cause])
    with pytest.raises(ConfigError, match=cause):
        Certificates(wrong)
    async with alone(openssl("inventory", f"subjectAltName=URI:{INVENTORY}"), inventory, secret=SECRET) as node:
        for secret in (SECRET, None):
            with pytest.raises((NotJoined, ConfigError), match=cause):
                async with connect(node.me.address, tls=replace(wrong, access=None), secret=secret):
                    pass


@pytest.mark.slow
async def test_the_planted_bug_of_accepting_two_uris_is_caught(openssl, monkeypatch):
    urls = x509.SubjectAlternativeName.get_values_for_type
    monkeypatch.setattr(x509.SubjectAlternativeName, "get_values_for_type", lambda *found: urls(*found)[:1])
    with pytest.raises(pytest.fail.Exception):
        await test_a_certificate_without_an_identity_gives_the_cause_at_both_ends(openssl, "has 2 URIs")


EXPIRED = {"validity": "-startdate 20200101000000Z -enddate 20200102000000Z"}


@pytest.mark.slow
@pytest.mark.parametrize(("options", "cause"), [(EXPIRED, "has expired"), ({"ca": "other"}, "local issuer")])
async def test_an_expired_certificate_and_one_of_another_authority_give_the_cause(openssl, caplog, options, cause):
    right = openssl("inventory", f"subjectAltName=URI:{INVENTORY}")
    wrong = openssl("orders", f"subjectAltName=URI:{ORDERS}", **options)
    with pytest.raises(ConfigError, match=f"signed by .*ca.pem: .*{cause}"):
        Certificates(wrong)
    context = ssl.create_default_context(cafile=right.ca)  # as a process whose certificate has expired since its start
    context.check_hostname, context.verify_flags = False, ssl.VERIFY_DEFAULT
    context.load_cert_chain(wrong.cert, wrong.key)
    async with alone(right, inventory) as node:
        async with trio.SSLStream(await trio.open_tcp_stream("127.0.0.1", node.me.address.port), context) as stream:
            with pytest.raises(trio.BrokenResourceError):
                await stream.receive_some()
        await trio.testing.wait_all_tasks_blocked(0.05)
    assert cause in caplog.text


# ---------------------------------------------------------------------------------------------------------- the start


@pytest.mark.slow
async def test_a_node_does_not_start_with_a_service_of_another_identity(teams):
    with pytest.raises(ConfigError, match=r'run_by = "orders" under \[services.inventory\]'):
        async with alone(teams["orders"], orders, inventory):
            pass


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["accept", "prefer"])
def test_the_file_needs_the_mode_require(teams, mode):
    with pytest.raises(ConfigError, match=f"tls-mode: found '{mode}'; require"):
        Certificates(replace(teams["orders"], mode=mode))


@pytest.mark.slow
def test_the_file_needs_certificates(run, teams):
    status, _, err = run("members", "--tls-access", str(teams.file))
    assert (status, "TLS takes --tls-cert" in err) == (2, True)


@pytest.mark.slow
def test_the_file_needs_the_extra_seal(teams, monkeypatch):
    monkeypatch.setitem(sys.modules, "cryptography", None)
    with pytest.raises(MissingExtra, match=r"swimring\[seal\]"):
        Certificates(teams["orders"])


@pytest.mark.slow
def test_a_process_logs_a_bounded_number_of_reasons(teams, caplog):
    access = Certificates(teams["orders"]).access
    assert all(access.refuse(f"reason {number // 2}") for number in range(1000))
    assert len(logged(caplog)) == rights.MAX_LOGGED
    assert "further reasons are not logged" in logged(caplog)[-1]


# ---------------------------------------------------------------------------------------------------------- reloading


def serial_of(certificates):
    return x509.load_der_x509_certificate(certificates._contexts.certificate).serial_number


@pytest.mark.slow
@pytest.mark.parametrize("text", [None, "", ACCESS + "[", ACCESS.replace(ORDERS, ORDERS + "2")])
def test_a_file_that_fails_to_reload_leaves_the_old_rules_and_blocks_no_renewal(teams, caplog, text):
    certificates = Certificates(teams["orders"])
    rules, serial = certificates.access.file, serial_of(certificates)
    issue_certificate("orders", access=teams.file, folder=teams.folder)
    teams.file.unlink() if text is None else teams.write(text)
    with pytest.raises(ConfigError, match="tls-access"):
        certificates.reload()
    assert (certificates.access.file, certificates.access.is_unusable) == (rules, True)
    assert serial_of(certificates) != serial
    assert len(logged(caplog, "access.unusable")) == 1
    teams.write(ACCESS)
    certificates.for_dialling("host")
    assert not certificates.access.is_unusable


def test_an_open_connection_loses_its_rights_and_its_identity_with_a_new_file(teams):
    certificates = Certificates(teams["inventory"])
    peer = rights.PeerRights(certificates.access, Certificates(teams["orders"])._contexts.certificate)
    assert peer.has_any("inventory", ["put"])
    teams.write(ACCESS.replace('"put", ', ""))
    certificates.reload()
    assert not peer.has_any("inventory", ["put"])
    assert peer.has_any("inventory", ["get"])
    assert not peer.reason_to_close()
    teams.write(ACCESS.replace(ORDERS, ORDERS + "2"))
    certificates.reload()
    assert "without an identity" in peer.reason_to_close()


@pytest.mark.slow
async def test_a_wrong_secret_file_and_a_wrong_certificate_block_no_new_rules(teams):
    (secret := teams.folder / "ring.secret").touch(mode=0o600)
    secret.write_text(SECRET)
    async with alone(teams["inventory"], inventory, secret_file=secret) as node:
        secret.write_text("typo")
        teams["inventory"].cert.write_text("typo")
        teams.write("enforce = false\n" + ACCESS)
        with pytest.raises(ConfigError, match=r"secret.*Also tls-cert"):
            await node.reload()
        assert (await node.request({"ns": "swimring", "cmd": "statistics"}))["access"]["enforced"] is False


@pytest.mark.slow
async def test_a_renewal_may_replace_the_id_but_not_the_identity(teams):
    async with alone(teams["inventory"], inventory) as node:
        teams.write(ACCESS.replace(INVENTORY, INVENTORY + "2"))
        issue_certificate("inventory", access=teams.file, folder=teams.folder)
        await node.reload()
        assert await node.call(who, "k") == "inventory"
        for name in ("cert", "key"):
            shutil.copy(getattr(teams["ops"], name), getattr(teams["inventory"], name))
        with pytest.raises(ConfigError, match="a certificate that has the identity inventory"):
            await node.reload()


@pytest.mark.slow
async def test_a_node_warns_daily_in_the_last_fifth_of_the_life_of_its_certificate(teams, caplog, autojump_clock):
    certificates = Certificates(teams["orders"])
    issued = certificates._chain()[0].ends - 90 * DAY
    host = SimpleNamespace(wall_ms=lambda: 1000 * (issued + trio.current_time()))
    with trio.move_on_at(74.5 * DAY):
        await warn_of_expiry(certificates, host)
    assert [text.split()[-4] for text in logged(caplog, "certificate.expires")] == ["18.0", "17.0", "16.0"]


# ----------------------------------------------------------------------------------------------- swimring certificate


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "access.toml").write_text(ACCESS.replace(f'"{ORDERS}"', f'["{ORDERS}", "{ORDERS}2"]'))
    return tmp_path / "certificates"


def read(path):
    certificate = x509.load_pem_x509_certificate(path.read_bytes())
    left = certificate.not_valid_after_utc - datetime.now(UTC) + timedelta(hours=1)
    return left.days, {type(one.value): one for one in certificate.extensions}


@pytest.mark.slow
def test_the_command_prints_its_files_as_json(run, folder):
    files = json.loads(run("certificate", "orders", "--json")[1])
    assert files.keys() == {"tls-cert", "tls-key", "tls-ca", "tls-access"}
    assert files["tls-key"] == "certificates/orders.key"


@pytest.mark.slow
def test_the_first_use_creates_the_authority_and_the_next_renews_with_a_new_key(run, folder):
    status, out, err = run("certificate", "orders")
    files = "--tls-cert certificates/orders.pem --tls-key certificates/orders.key --tls-ca certificates/ca.pem"
    assert (status, out, "created a new authority" in err) == (0, f"{files} --tls-access access.toml\n", True)
    before = {path.name: path.read_bytes() for path in folder.iterdir()}
    (folder / "orders.key").chmod(0o644)
    assert run("certificate", "orders") == (0, out, "")
    assert {path.name for path in folder.iterdir() if before[path.name] != path.read_bytes()} == {
        "orders.key",
        "orders.pem",
    }
    assert (before[".gitignore"], len(before)) == (b"*\n", 5)
    assert {stat.S_IMODE(path.stat().st_mode) for path in folder.glob("*.key")} == {0o600}


@pytest.mark.slow
def test_certificates_have_the_extensions_that_spiffe_demands(run, folder):
    run("certificate", "orders")
    days, extensions = read(folder / "orders.pem")
    usage = extensions[x509.KeyUsage]
    assert (days, usage.critical, usage.value.digital_signature, usage.value.key_cert_sign) == (90, True, True, False)
    assert [one.value for one in extensions[x509.SubjectAlternativeName].value] == [ORDERS]
    assert {one._name for one in extensions[x509.ExtendedKeyUsage].value} == {"serverAuth", "clientAuth"}
    days, extensions = read(folder / "ca.pem")
    usage, path_length = extensions[x509.KeyUsage], extensions[x509.BasicConstraints].value.path_length
    assert (days, usage.critical, usage.value.key_cert_sign, path_length) == (3653, True, True, 0)
    if shutil.which("openssl"):
        subprocess.run(["openssl", "verify", "-x509_strict", "-CAfile", "ca.pem", "orders.pem"], cwd=folder, check=True)


@pytest.mark.slow
@pytest.mark.parametrize(("days", "valid"), [("1", 1), ("99999999999", 3653)])
def test_a_certificate_never_outlives_its_authority(run, folder, days, valid):
    assert run("certificate", "orders", "--days", days)[0] == 0
    assert read(folder / "orders.pem")[0] == valid


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["order"], "one of those in"),
        (["ca"], "one of those in"),
        (["orders", "--days", "0"], "at least 1"),
        (["orders", "--folder", "access.toml"], "can be written"),
    ],
)
def test_wrong_arguments_write_nothing(run, folder, arguments, error):
    status, _, err = run("certificate", *arguments)
    assert (status, error in err, folder.exists()) == (2, True, False)


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["ca.pem", "ca.key"])
def test_half_an_authority_is_not_replaced(run, folder, lost):
    run("certificate", "orders")
    (folder / lost).unlink()
    before = {path: path.read_bytes() for path in folder.iterdir()}
    status, _, err = run("certificate", "orders")
    assert (status, f"{lost} is missing" in err) == (2, True)
    assert {path: path.read_bytes() for path in folder.iterdir()} == before


@pytest.mark.slow
def test_the_key_of_another_authority_signs_nothing(run, folder):
    run("certificate", "orders")
    shutil.copy(folder / "orders.key", folder / "ca.key")
    assert "belongs to ca.pem" in run("certificate", "ops")[2]


@pytest.mark.slow
@pytest.mark.parametrize("key_id", [bytes(range(20)), None], ids=["another key id than SHA-1", "no key id"])
def test_an_authority_of_another_tool_issues_certificates_that_peers_accept(folder, key_id):
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name.from_rfc4514_string("CN=other")
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(1), now + timedelta(1))
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    if key_id:
        builder = builder.add_extension(x509.SubjectKeyIdentifier(key_id), critical=False)
    folder.mkdir()
    (folder / "ca.pem").write_bytes(builder.sign(key, SHA256()).public_bytes(Encoding.PEM))
    (folder / "ca.key").touch(mode=0o600)
    (folder / "ca.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    Certificates(issue_certificate("orders", access="access.toml", folder=folder))  # it shakes hands with itself


@pytest.mark.slow
def test_long_names_with_the_same_beginning_get_different_subjects(tmp_path):
    names, file = ["n" * 64, "n" * 65, "n" * 128], tmp_path / "access.toml"
    file.write_text("".join(f'identities.{name} = "spiffe://shop.test/{len(name)}"\n' for name in names))
    issued = [issue_certificate(name, access=file, folder=tmp_path) for name in names]
    assert len({x509.load_pem_x509_certificate(one.cert.read_bytes()).subject for one in issued}) == len(names)
    assert Certificates(issued[-1]).access.me == names[-1]


@pytest.mark.slow
def test_first_uses_at_the_same_time_share_one_authority(folder):
    names = ["orders", "inventory", "batch", "ops"] * 2
    with ThreadPoolExecutor(len(names)) as threads:
        issued = list(threads.map(lambda name: issue_certificate(name, access="access.toml", folder=folder), names))
    assert [Certificates(one).access.me for one in issued] == names
