"""Deletions, and the starts that outlast them, beside release 0.4."""

from __future__ import annotations

import json
import signal
import sys
from contextlib import AsyncExitStack

import pytest
import trio

from swimring.client import connect
from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment

pytestmark = [pytest.mark.release, pytest.mark.parametrize("each_release", ["90218719"], indirect=True)]

PROGRAM = """
import trio
from swimring import Request, Service
from swimring.recipes import WorkflowRun, Workflows

bank, letters = Service("bank"), Workflows("letters")
accounts = bank.own_keys(int, initial=lambda: 0, durable=True, one_at_a_time=False)
letters.started_by(accounts)
arrived, balances, both, started = [], [], trio.Event(), trio.Event()


@letters.workflow("farewell")
async def farewell(run: WorkflowRun, balance: int) -> int:
    started.set()
    balances.append(balance)
    return balance


@bank.on("letter")
async def letter(request: Request) -> int:
    await started.wait()
    return balances[0]


@bank.on("deposit", once=True)
async def deposit(request: Request) -> None:
    accounts.of(request).state += 100


@bank.on("close", once=True)
async def close(request: Request) -> int:
    arrived.append(request)
    if len(arrived) == 2:
        both.set()
    await both.wait()
    await accounts.of(request).delete()
    return accounts.of(request).state


@bank.on("leave", once=True)
async def leave(request: Request) -> None:
    await farewell.start(accounts.of(request), "ada", accounts.of(request).state)
    await accounts.of(request).delete()


app = {services}
"""

CALLER = """
import sys
import trio
from swimring.client import connect

async def main():
    async def call(cmd):
        answers.append(await mesh.request({"ns": "bank", "cmd": cmd, "key": "ada"}, once=True))

    answers = []
    async with connect(sys.argv[1], cluster="rolled") as mesh:
        await call("deposit")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, "close")
            nursery.start_soon(call, "close")
    print(sorted(answers[1:]))

trio.run(main)
"""


async def node_of(stack, version, folder, services):
    (program := folder / "bank.py").write_text(PROGRAM.format(services=services))
    return await start(stack, version, "n1", "127.0.0.1:1", program=program, storage=folder / "bank.sqlite")


async def test_a_caller_of_the_release_repeats_a_call_whose_key_was_deleted_under_it(each_release, tmp_path):
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        node = await node_of(stack, ROOT, tmp_path, "bank")
        command = [sys.executable, "-P", "-c", CALLER, await node.wait_address()]
        done = await trio.run_process(
            command, env={**environment(), "PYTHONPATH": str(each_release)}, capture_stdout=True
        )
    assert json.loads(done.stdout) == [0, 100]


async def test_the_release_runs_the_start_of_a_deleted_key(each_release, tmp_path):
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        node = await node_of(stack, ROOT, tmp_path, "bank")  # without the workflows, so the start stays in the row
        async with connect(await node.wait_address(), cluster="rolled") as mesh:
            for cmd in ("deposit", "leave"):
                await mesh.request({"ns": "bank", "cmd": cmd, "key": "ada"}, once=True)
        node.signal(signal.SIGTERM)
        await node.wait_ended()
        node = await node_of(stack, each_release, tmp_path, "[bank, letters]")
        async with connect(await node.wait_address(), cluster="rolled") as mesh:
            assert await mesh.request({"ns": "bank", "cmd": "letter", "key": "any"}) == 100


async def test_an_export_warns_that_the_release_hides_starts_and_an_import_stops_at_one(each_release, tmp_path):
    async def state(*arguments):
        command = [sys.executable, "-m", "swimring", "state", *map(str, arguments), "--join", address]
        done = await trio.run_process(command, env=environment(), capture_stdout=True, capture_stderr=True, check=False)
        return done.returncode, done.stdout.decode(), done.stderr.decode()

    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        address = str(await (await node_of(stack, each_release, tmp_path, "bank")).wait_address())
        status, out, err = await state("export", "bank")
        assert (status, "n1 runs an earlier release, which does not show whether starts" in err) == (0, True)
        assert "wait in the deleted key ada" in (await state("show", "bank", "ada"))[2]
        line = '{"key": "ada", "starts": [{"name": "start letters", "due": 0}]}'
        (file := tmp_path / "bank.jsonl").write_text(out.replace("\n", f"\n{line}\n", 1))
        status, _, err = await state("import", file)
        assert (status, "stopped at line 2" in err, "update it first" in err) == (1, True, True)
