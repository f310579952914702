"""The dashboards, ``doctor`` and ``state due`` of both releases, in a cluster with a node of each."""

import json
import sys
from contextlib import AsyncExitStack

import httpx
import pytest
import trio

from swimring import InvalidRequest, Service
from swimring.client import connect
from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.suite.hanging import HANGS
from tests.support.system.command_runner import run  # noqa: F401 - a fixture
from tests.support.system.patient_doctor import patient_doctor  # noqa: F401 - a fixture
from tests.support.system.processes import environment

PROGRAM = """
from swimring import DueRecord, Later, Reminder, Request, Service

app = Service("app")
boxes = app.own_keys(int, durable=True)
letters = boxes.records("letters", str)

@app.on("remind", once=True)
async def remind(request: Request) -> None:
    await boxes.of(request).remind("mail", after=0)
    letters.of(request).append("hello")

@letters.consume()
async def deliver(request: Request, record: DueRecord[str]) -> None:
    raise Later(after=3600)

@boxes.on_reminder("mail", once=False)
async def mail(request: Request, reminder: Reminder) -> None:
    raise ConnectionError("down")
"""


async def read_command(version, *arguments):
    command = [sys.executable, "-m", "swimring", *arguments, "--json"]
    environ = {**environment(), "PYTHONPATH": str(version)}
    return json.loads((await trio.run_process(command, env=environ, cwd=version, capture_stdout=True)).stdout)


def subjects_of(report):
    cases = (case for group in report["findings"] for case in group["cases"])
    return {subject["name"] for case in cases for subject in case["subjects"]}


async def test_each_release_reads_the_reports_of_the_other_and_one_new_node_lists_all_queues(previous, tmp_path, run):  # noqa: F811
    (program := tmp_path / "boxes_app.py").write_text(PROGRAM)
    settings = {"program": program, "storage": tmp_path / "boxes.db", "options": ("--admin", "127.0.0.1:0")}
    with trio.fail_after(3 * HANGS):
        async with AsyncExitStack() as stack:
            old = await start(stack, previous, "old", "127.0.0.1:1", **settings)
            address = await old.wait_address()
            mesh = await stack.enter_async_context(connect(address))  # its commands go to the old node first
            letters = Service("app").own_keys(int, durable=True).records("letters", str)
            with pytest.raises(InvalidRequest, match=r"upgrade one to release 0\.19"):
                await anext(mesh.backlogs(letters))
            new = await start(stack, ROOT, "new", address, **settings)
            web = await stack.enter_async_context(httpx.AsyncClient(trust_env=False, timeout=None))
            await mesh.wait_ring("app", nodes=2)
            keys = {mesh.ring("app").lookup(key): key for key in map(str, range(100))}
            for key in keys.values():
                await mesh.request({"ns": "app", "cmd": "remind", "key": key})

            async def wait_named(node, subjects):
                url = (await node.wait_said("can be watched at")).split()[-1] + "api/cluster"
                while True:  # as a page. A report lacks a node that answers late, but has the rows of its keys
                    report = (await web.get(url)).json()
                    if subjects <= subjects_of(report) and sum("ownership" in one for one in report["nodes"]) == 2:
                        return report
                    await trio.sleep(0.5)

            for node in old, new:
                report = await wait_named(node, {f"key {key} of app" for key in keys.values()})
                assert report["without_failing_work"] == 0
            assert [total["waiting"] for total in report["queues"]["totals"]] == [2]
            assert {backlog.key async for backlog in mesh.backlogs(letters)} == set(keys.values())
            for version in previous, ROOT:
                due = await read_command(version, "state", "due", "--join", address)
                assert sum(row["due"] for row in [*due["due"], *due.get("retries", ())]) == 2
            assert [queue["status"] for queue in due["queues"]] == ["later"] * 2
            findings = None
            while findings is None or any(found["check"] == "unchecked" for found in findings):  # rows get one second
                status, out, _ = await trio.to_thread.run_sync(run, "doctor", "--json", "--join", address)
                assert status == 0, out
                findings = json.loads(out)
            errors = {found["subject"]: found["found"] for found in findings if found["check"] == "reminders"}
            for key in keys.values():
                assert errors[f"key {key} of app"].endswith("last with ConnectionError: down")
