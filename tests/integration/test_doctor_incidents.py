"""``swimring doctor`` names what the nodes report of an incident."""

import json
import sqlite3
import ssl
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from swimring import DueRecord, Request, Service, open_node
from swimring.admin.http import AdminRoutes
from swimring.admin.inspection.doctor_checks import (
    dial_findings,
    expiry_findings,
    loss_findings,
    member_findings,
    refusal_findings,
)
from swimring.admin.inspection.node_reports import EventRow, Report, read_report
from swimring.cli.cluster import doctor as doctor_command
from swimring.node.requests import builtin_handlers
from swimring.ownership.commands import failing_work
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.access.certificate_authority import Authority
from tests.support.databases.fail_over import open_nodes
from tests.support.monitoring.admin_ports import Port
from tests.support.suite.hanging import HANGS
from tests.support.system.command_runner import run  # noqa: F401 - a fixture
from tests.support.system.free_ports import free_port
from tests.support.system.patient_doctor import patient_doctor  # noqa: F401 - a fixture
from tests.support.system.processes import environment

pytestmark = pytest.mark.slow

app = Service("wallets")
balances = app.own_keys(int, durable=True)


@app.on("add", once=True)
async def add(request: Request) -> None:
    balances.of(request).state += 1


@pytest.fixture
def doctor(run):  # noqa: F811 - the fixture
    async def complaints(node, *options):
        """Return the findings that are not good, by check."""
        status, out, _ = await trio.to_thread.run_sync(run, "doctor", "--json", f"--join={node.me.address}", *options)
        found = {finding["check"]: finding for finding in json.loads(out) if finding["verdict"] != "good"}
        assert status == any(finding["verdict"] == "bad" for finding in found.values())
        return found

    return complaints


async def test_a_pause_is_shown_until_work_is_resumed(doctor, tmp_path):
    async with open_nodes(2, app, storage=tmp_path / "copy.sqlite", paused=True) as (node, other):
        [paused] = (await doctor(node)).values()
        assert (paused["check"], paused["subject"], paused["verdict"]) == ("paused", "n0, n1", "warn")
        assert "swimring config set reminders running" in paused["do"]
        await node.set_for_all("reminders", "running")
        while other.settings_for_all.get("reminders") != "running":  # noqa: ASYNC110 - it spreads without an event
            await trio.sleep(0.05)
        assert await doctor(node) == {}


@pytest.mark.parametrize(("days", "verdicts"), [(13, {"expiry": "warn"}), (15, {})])
async def test_a_certificate_is_reported_in_its_last_14_days(doctor, tmp_path, days, verdicts):
    authority = Authority(tmp_path)
    own = authority.issue("client")
    tls = authority.issue(not_after=datetime.now(UTC) + timedelta(days))
    options = f"--tls-cert={own.cert}", f"--tls-key={own.key}", f"--tls-ca={own.ca}"
    async with open_nodes(1, Service("shop"), tls=tls) as (node,):
        assert {check: found["verdict"] for check, found in (await doctor(node, *options)).items()} == verdicts


def test_a_certificate_that_has_expired_under_an_open_connection_is_bad():
    [finding] = expiry_findings("a", Report(wall=2_000, certificate_end=1.0))
    assert (finding.verdict, finding.found.endswith("has expired")) == ("bad", True)
    assert expiry_findings("of release 0.9", Report(wall=2_000)) == []


async def test_refused_certificates_are_a_warning_and_the_commands_own_probes_are_none(doctor, tmp_path):
    authority = Authority(tmp_path)
    own = authority.issue("client")
    expired = authority.issue("old", not_after=datetime.now(UTC) - timedelta(hours=1))
    options = f"--tls-cert={own.cert}", f"--tls-key={own.key}", f"--tls-ca={own.ca}"
    context = ssl.create_default_context(cafile=own.ca)
    context.check_hostname = False
    context.load_cert_chain(expired.cert, expired.key)
    routes = AdminRoutes()
    async with open_nodes(1, Service("shop"), tls=authority.issue(), instruments=routes.instruments) as (node,):
        routes.attach(node)
        for _ in range(5):
            assert await doctor(node, *options) == {}
        for _ in range(4):
            stream = await trio.open_ssl_over_tcp_stream("127.0.0.1", node.me.address.port, ssl_context=context)
            with pytest.raises(trio.BrokenResourceError):
                await stream.receive_some()
            await trio.aclose_forcefully(stream)
        [refused] = (await doctor(node, *options)).values()
        assert (refused["check"], refused["verdict"], "TLS" in refused["found"]) == ("strangers", "warn", True)


def test_blocked_tcp_and_a_wrong_clock_of_another_process_are_warnings():
    events = [
        EventRow(kind=kind, subject=subject, cmd="", outcome="", count=4)
        for kind, subject in [("refused", "time"), *(("dial failed", name) for name in ("b", "relayed", "gone"))]
    ]
    report = Report(events=events, relays={"relayed": "c"})
    found = [*dial_findings("a", report, alive={"b", "relayed"}), *refusal_findings("a", report)]
    assert [(one.check, one.subject, one.verdict) for one in found] == [
        ("unconnected", "b", "warn"),
        ("strangers", "a", "warn"),
    ]


async def test_fewer_members_than_expected_are_bad(doctor):
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    settings = {"join": addresses, "expect": 2, "cluster": "pair", "profile": "lan"}
    has_joined, may_leave, has_left = trio.Event(), trio.Event(), trio.Event()

    async def run_second():
        async with open_node(Service("shop"), listen=addresses[1], **settings):
            has_joined.set()
            await may_leave.wait()
        has_left.set()

    with trio.fail_after(HANGS):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_second)
            async with open_node(Service("shop"), listen=addresses[0], **settings) as node:
                await has_joined.wait()
                assert await doctor(node) == {}
                may_leave.set()
                await has_left.wait()
                while sum(member.status.active for member in node.members) > 1:  # noqa: ASYNC110 - until it has heard
                    await trio.sleep(0.05)
                assert (await doctor(node))["members"]["found"] == "1 alive, but expect is 2"


@pytest.mark.parametrize(("active", "dead", "verdicts"), [(1, 2, ["warn"]), (2, 1, []), (1, 1, [])])
def test_without_expect_a_dead_majority_is_a_warning(active, dead, verdicts):
    assert [finding.verdict for finding in member_findings("c", {"a": Report()}, active=active, dead=dead)] == verdicts


async def test_a_restore_under_a_running_node_is_bad(doctor, tmp_path):
    async with open_nodes(1, app, storage=tmp_path / "shop.sqlite") as (node,):
        with closing(sqlite3.connect(tmp_path / "shop.sqlite", isolation_level=None)) as administrator:
            await node.call(add, "ada")
            administrator.execute("CREATE TABLE backup AS SELECT * FROM swimring_states")
            await node.call(add, "ada")
            administrator.execute("REPLACE INTO swimring_states SELECT * FROM backup")
        await node.call(add, "ada")
        losses = (await doctor(node))["losses"]
    assert (losses["verdict"], losses["found"]) == ("bad", "rows that had lost committed writes: 1")


def test_the_report_of_a_node_that_has_seen_a_state_overwritten_is_a_warning():
    notes = Service("notes")
    texts = notes.own_keys(str, replicas=1)

    @notes.on("write", once=True)
    async def write(request: Request) -> None:
        texts.of(request).state = request.node.name

    async def reports_after_a_partition():
        async with open_sim_cluster(rules=()) as cluster:
            sides = await cluster.start(2, notes)
            with cluster.partition(*sides):
                for side in sides:
                    await side.node.wait_ring("notes", nodes=1)
                    await side.node.call(write, "k")
            await trio.sleep(60)
            return [read_report(side.node.report(["ownership"], {})).ownership for side in sides]

    reports = run_simulation(reports_after_a_partition, seed=0)
    assert {finding.verdict for report in reports for finding in loss_findings("n", report)} == {"warn"}


@pytest.mark.crashes_on_purpose
async def test_a_failing_consumer_is_named_and_so_are_unread_rows(run, monkeypatch, tmp_path):  # noqa: F811
    mail = Service("mail")
    letters = mail.own_keys(int, durable=True).records("letters", str)
    tried = trio.Semaphore(0)

    @mail.on("write", once=True)
    async def write(request: Request) -> None:
        letters.of(request).append("hello")

    @letters.consume(retry=[3600])
    async def deliver(request: Request, record: DueRecord[str]) -> None:
        tried.release()
        raise ConnectionError("no provider")

    async with open_nodes(1, mail, storage=tmp_path / "mail.sqlite") as (node,):
        for key in "ada", "bob":
            await node.call(write, key)
            await tried.acquire()
            await node.call(write, key)  # its commit follows that of the failure
        for most_rows in 256, 1:
            monkeypatch.setattr(failing_work, "MOST_ROWS", most_rows)
            _, out, _ = await trio.to_thread.run_sync(run, "doctor", f"--join={node.me.address}")
            assert "record 1 has failed once, last with ConnectionError: no provider" in out
            assert ("not all closed ones were checked" in out) == (most_rows == 1)


async def test_a_member_whose_report_is_late_is_named(doctor, monkeypatch):
    check_port = doctor_command._check_port

    async def hang(*_arguments):
        await trio.sleep_forever()

    async def lose_patience_after_the_port(address, *, subject=""):
        finding = await check_port(address, subject=subject)
        if subject:
            monkeypatch.setattr(doctor_command, "_PATIENCE", 0.1)
        return finding

    monkeypatch.setattr(doctor_command, "_check_port", lose_patience_after_the_port)
    monkeypatch.setattr(builtin_handlers, "_add_grants", hang)
    async with open_nodes(1, Service("shop")) as (node,):
        assert (await doctor(node))["silent"]["subject"] == "n0"


WITHOUT_DESCRIPTORS = """
import resource, sys, trio
from swimring import open_node
from swimring.admin.http import AdminRoutes

async def main():
    routes = AdminRoutes()
    settings = {"name": "leaky", "cluster": sys.argv[1], "join": [sys.argv[2]], "listen": sys.argv[3], "profile": "lan"}
    async with open_node(instruments=routes.instruments, **settings) as node:
        routes.attach(node)
        resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
        leaked = []
        print(flush=True)
        await trio.to_thread.run_sync(input)
        try:
            while True:
                leaked.append(open("/dev/null"))
        except OSError:
            print(flush=True)
        await trio.to_thread.run_sync(input)
        leaked.clear()
        print(flush=True)
        await trio.sleep_forever()

trio.run(main)
"""


async def test_a_node_without_file_descriptors_is_named(doctor, monkeypatch):
    async def next_step():
        await leaky.stdin.send_all(b"\n")
        assert await leaky.stdout.receive_some(1)

    pytest.importorskip("resource")
    monkeypatch.setattr(doctor_command, "_RESET_WITHIN", HANGS)
    routes = AdminRoutes()
    address = f"127.0.0.1:{free_port()}"
    async with (
        open_nodes(1, Service("shop"), instruments=routes.instruments) as (node,),
        trio.open_nursery() as nursery,
    ):
        routes.attach(node)
        command = [sys.executable, "-c", WITHOUT_DESCRIPTORS, node.cluster, str(node.me.address), address]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        leaky = await nursery.start(partial(trio.run_process, command, env=environment(), **pipes))
        assert await leaky.stdout.receive_some(1)
        while len(node.members) < 2:  # noqa: ASYNC110 - until it has joined
            await trio.sleep(0.05)
        await next_step()
        assert "file descriptors" in (await doctor(node))["tcp"]["means"]
        assert (
            "file descriptors" in (await doctor(SimpleNamespace(me=SimpleNamespace(address=address))))["tcp"]["means"]
        )
        await next_step()
        assert (await doctor(node))["files"]["subject"] == "leaky"
        port = Port(SimpleNamespace(node=node), routes)
        with trio.fail_after(HANGS):  # a report lacks a node that answers late, or is not yet connected again
            while "files" not in (findings := await port.findings()):  # noqa: ASYNC110 - as the page does
                await trio.sleep(1)
        assert findings["files"] == ["bad", "leaky"]
        await leaky.stdin.aclose()
        await leaky.stdout.aclose()
        nursery.cancel_scope.cancel()
