"""Queues and failing work are on the page, in a real Chromium: on PostgreSQL, with an access file, behind a proxy."""

import getpass
import json
import secrets
import shlex
from contextlib import AsyncExitStack, asynccontextmanager

import trio

from swimring import issue_certificate
from swimring.cli.cluster import doctor
from swimring.client import connect
from tests.support.databases.postgres_server import run_postgres
from tests.support.monitoring.dashboard_cluster import TOKEN
from tests.support.monitoring.failing_post import post
from tests.support.monitoring.on_call import OnCall
from tests.support.suite.hanging import HANGS
from tests.support.system.command_runner import run  # noqa: F401 - a fixture
from tests.support.system.free_ports import free_port
from tests.support.system.processes import started, swimring, swimring_json
from tests.support.web.nginx import AROUND, NGINX
from tests.support.web.webdriver import open_browser

PATIENCE = HANGS / 10
"""The dashboard and the doctor wait only seconds for a node, so a stall of the machine would drop their findings."""
PROGRAM = f"""from swimring.admin.http import cluster_report
from tests.support.monitoring.failing_post import app

cluster_report.PATIENCE = {PATIENCE}
"""
ACCESS = """operators = ["admin"]
[identities]
admin = "spiffe://post.example/admin"
post = "spiffe://post.example/post"
[services.post]
run_by = "post"
"""
PROXY = """server {{
    listen 127.0.0.1:{port};
    location /swimring/ {{
        proxy_pass {admin};
        proxy_http_version 1.1;
        proxy_set_header Connection "";
        proxy_set_header Host $http_host;
    }}
}}"""
RECORD_REPORTS = """window.reports = [];
new EventSource("api/events").addEventListener("cluster", ({ data }) => {
  const { nodes, findings } = JSON.parse(data);
  const cases = findings.flatMap(({ check, cases }) => cases.map(({ subjects }) => [check, subjects]));
  const named = cases.flatMap(([check, subjects]) => subjects.map(({ name }) => `${check} ${name}`));
  reports.push({ nodes: nodes.length, named });
})"""
PARKED = """{"format": "swimring states", "version": 1, "service": "post"}
{"key": "eve", "state": 0, "reminders": [{"name": "mail", "due": 0, "lost": 7, "parked": true}]}
{"exported": 1}
"""


def tls_options(tls):
    return [f"--tls-cert={tls.cert}", f"--tls-key={tls.key}", f"--tls-ca={tls.ca}", f"--tls-access={tls.access}"]


class Office:
    """The nodes amber and birch, a client with the operator's certificate, and an engineer at amber's dashboard."""

    async def open(self, folder, storage, stack):
        (folder / "access.toml").write_text(ACCESS)
        (folder / "patient_post.py").write_text(PROGRAM)
        for name, text in ("token", TOKEN), ("secret", secrets.token_hex(32)):
            (folder / name).touch(mode=0o600)
            (folder / name).write_text(text)
        of_nodes, of_admin = (
            issue_certificate(name, access=folder / "access.toml", folder=folder / "tls") for name in ("post", "admin")
        )
        port = free_port()
        command = ["run", "patient_post.py:app", "--cluster", "post", "--storage", storage]
        command += ["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", *tls_options(of_nodes)]
        command += ["--secret-file", "secret"]
        options = ["--name", "amber", "--join", "127.0.0.1:1", "--admin-host", f"127.0.0.1:{port}"]
        options += ["--admin-inspect", "--admin-token-file", "token"]
        amber = await stack.enter_async_context(started(*command, *options, cwd=folder))
        address = await amber.wait_address()
        birch = await stack.enter_async_context(started(*command, "--name", "birch", "--join", address, cwd=folder))
        admin = (await amber.wait_said("can be watched at")).split()[-1]
        (folder / "shop.conf").write_text(PROXY.format(port=port, admin=admin))
        (folder / "nginx.conf").write_text(AROUND.format(user=getpass.getuser()))
        nginx = started(command=(NGINX, "-p", str(folder), "-c", "nginx.conf", "-e", "stderr"))
        await (await stack.enter_async_context(nginx)).wait_said("using the")  # "event method": its sockets listen
        self.browser = await stack.enter_async_context(open_browser())
        self.engineer = OnCall(self.browser, folder)
        await birch.wait_address()
        self.where = ["--join", address, *tls_options(of_admin)]
        self.mesh = await stack.enter_async_context(connect(address, cluster="post", tls=of_admin))
        await self.mesh.wait_ring("post", nodes=2)
        await self.browser.show(width=1440)
        await self.browser.go(f"http://127.0.0.1:{port}/swimring/")

    async def run(self, *arguments):
        status, said, complaint = await swimring(*arguments, *self.where)
        assert status == 0, (said, complaint)
        return said

    async def run_offered(self, words, card="commands"):
        _, *arguments = shlex.split(await self.engineer.sees(f"#{card} code", words))
        await self.run(*arguments)

    def keys_of_birch(self):
        return (key for number in range(1000) if self.mesh.ring("post").lookup(key := f"box{number}") == "birch")


@asynccontextmanager
async def open_office(folder):
    with run_postgres(syncs=False) as postgres, trio.fail_after(3 * HANGS):
        async with AsyncExitStack() as stack:
            office = Office()
            await office.open(folder, postgres.url(), stack)
            yield office, office.engineer


async def test_no_report_lacks_the_work_of_a_node_that_drains_and_each_finding_leads_to_its_remedy(
    tmp_path,
    monkeypatch,
    run,  # noqa: F811 - the fixture
):
    monkeypatch.setattr(doctor, "_PATIENCE", PATIENCE)
    async with open_office(tmp_path) as (office, engineer):
        browser = office.browser
        reminded, sender, queue, *_ = office.keys_of_birch()
        await office.mesh.call(post.remind, reminded)
        await office.mesh.call(post.send, sender)
        await office.mesh.call(post.write, queue)
        (tmp_path / "parked.jsonl").write_text(PARKED)
        await office.run("state", "import", str(tmp_path / "parked.jsonl"))
        await engineer.sees("[data-check=reminders] li", f"key {reminded} of post: its reminder mail has failed")
        await engineer.sees("[data-check=sent] li", "last with ConnectionError")
        await engineer.sees("[data-check=queues] li", "record 1 has failed 2 times, last with ConnectionError")
        await engineer.sees("[data-check=parked] li", "key eve of post: its reminder mail is parked")

        await browser.run(RECORD_REPORTS)
        await browser.until("return reports.length")
        await office.run("drain", "birch")
        await browser.until("return reports.filter(({ nodes }) => nodes === 1).length > 1")
        expected = {f"reminders key {reminded} of post", f"sent key {sender} of post", "parked key eve of post"}
        expected.add(f"queues key {queue} of post")
        for report in await browser.run("return reports"):
            assert expected <= set(report["named"])
        status, said, complaint = await trio.to_thread.run_sync(run, "doctor", "--json", *office.where)
        assert status == 0, (said, complaint)
        findings = {found["check"]: found for found in json.loads(said)}
        assert findings["reminders"]["found"].endswith("last with ConnectionError: MARK server")
        assert "swimring state restart post eve --parked" in findings["parked"]["do"]
        assert "record 1 has failed" in findings["queues"]["found"]
        assert "--retry letters`" in findings["queues"]["do"]
        assert "`--drop letters --record 1`" in findings["queues"]["do"]
        (consumer,) = (await swimring_json("state", "due", *office.where))["consumers"]
        assert (consumer["key"], consumer["first"], consumer["error"]) == (queue, 1, "ConnectionError: MARK server")

        await engineer.opens(f"#/key?service=post&key={queue}")
        assert await engineer.sees("#failing [data-label='Waiting records']") == "3"
        await engineer.checks_looks("queue")
        await office.run_offered("--retry letters")
        await office.run_offered("--drop letters --record 1")
        await engineer.opens("#/overview")
        await engineer.sees("[data-check=queues] li", "record 2 has failed")
        assert "ConnectionError: MARK server" in await office.run("state", "due")

        await engineer.clicks("[data-check=parked] a", "eve")
        await engineer.sees("#failing", "parked")
        await engineer.sees("#commands", "swimring state restart post eve --parked")
        await engineer.opens("#/overview")
        await engineer.clicks("[data-check=reminders] a", reminded)
        assert await engineer.sees("#failing [data-label='Last error']") == "ConnectionError"
        assert "MARK" not in await engineer.sees("body")
        await engineer.enters_token()
        await engineer.sees("#failing", "ConnectionError: MARK server")
        await engineer.checks_looks("failing")
        await office.run_offered("--drop mail")
        await engineer.opens("#/overview")
        await engineer.sees("[data-check=sent]")
        await browser.until("return !document.querySelector('[data-check=reminders]')")


async def test_healthy_paused_and_closed_queues_are_shown_and_each_offered_command_works(tmp_path):
    async with open_office(tmp_path) as (office, engineer):
        slow, single, batch, *others = list(office.keys_of_birch())[:29]
        await office.mesh.call(post.write, slow, 900, "scans")
        await engineer.sees("#longest-queues [data-label=Status]", "due")
        await engineer.sees("#all-well", "All is well")
        await engineer.clicks("#longest-queues a", slow)
        await engineer.sees("#queues", "records wait, the oldest for")
        await office.run_offered("state pause")
        await engineer.opens("#/overview")
        await engineer.sees("#longest-queues [data-label=Status]", "paused")
        await engineer.sees("#queue-totals [data-label='Paused keys']", "1")
        await engineer.sees("#all-well", "All is well")

        for count, key in enumerate(others, start=20):
            await office.mesh.call(post.write, key, count)
        await office.mesh.call(post.write, single, 12)
        await office.mesh.call(post.write, batch, 12, "bundles")
        await engineer.sees("[data-check=queues] summary", "17 more, and 8 that are not listed")
        await engineer.sees("[data-check=queues] li:first-child", f"key {others[-1]} of post: its queue letters has 45")
        await engineer.sees("#queues-gap", "19 shorter queues")
        await engineer.checks_looks("queues")

        await office.run("config", "set", "reminders", "paused")
        await office.run("cordon", "birch")  # its keys close, and a paused node opens none
        await engineer.opens(f"#/key?service=post&key={single}")
        await engineer.sees("#queues", "12 records wait")
        await engineer.enters_token()
        await engineer.sees("#failing", "ConnectionError: MARK server")
        assert await engineer.sees("#tried [data-label=Value]") == '"MARK letter 1"'
        await office.run_offered("--drop")
        await engineer.opens(f"#/key?service=post&key={batch}")
        await engineer.sees("#tried", "bundles 12")
        assert "--drop" not in await engineer.sees("#commands")
        await engineer.checks_looks("batch")
        await office.run_offered("--record 5", "tried")
        await engineer.opens(f"#/key?service=post&key={slow}")
        await engineer.sees("#queues", "until the queue is resumed")
        await office.run_offered("state resume")
        (due,) = (await swimring_json("state", "due", "--prefix", slow, *office.where))["due"]
        assert (due["name"], due["oldest_key"]) == ("scans", slow)
