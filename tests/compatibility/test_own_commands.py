"""swimring's own commands between today's code and the previous release.

At a release, write its contract anew:

    swimring contract write swimring.service.builtin_api:api > tests/support/releases/own_commands.py
"""

import json
import sys
from contextlib import AsyncExitStack

import trio

from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.suite.hanging import HANGS
from tests.support.system.command_runner import run  # noqa: F401 - a fixture
from tests.support.system.processes import environment

# ruff: noqa: F811 - the fixture

TODAY = "swimring.service.builtin_api:api"
NOT_SENT = ["swimring:has_records"]
"""Commands that the previous release serves, but sends to no node of today."""
COMMAND_OUTPUTS = {
    "call app keep --key ada": "",
    "members --json": '"takes": "all"',
    "uncordon n1": "n1 takes keys again",
    "state list app": "\nada\n",
    "state export app": '{"key": "ada", "state": 7}',
    "config set log-level info": "log-level is info",
    "state delete app ada": "deleted ada",
    "calls app ada": "no calls",
    "top --keys": "service",
}
"""Command lines, each with a part of its output."""

PROGRAM = """
from swimring import Request, Service

app = Service("app")
numbers = app.own_keys(int, initial=lambda: 7, replicas=0)

@app.on("keep")
async def keep(request: Request) -> None:
    await numbers.of(request).checkpoint()
"""

COMMAND_LINES = """
import runpy
import sys

_, address, *lines = sys.argv
for words in lines:
    sys.argv[1:] = [*words.split(), "--join", address]
    try:
        runpy.run_module("swimring", run_name="__main__")
    except SystemExit as ended:
        assert ended.code == 0, words
"""


def test_nothing_breaks_the_callers_of_the_previous_release(run):
    _, out, _ = run("contract", "check", "tests.support.releases.own_commands:api", TODAY, "--json")
    assert [problem["subject"] for problem in json.loads(out)["problems"]] == NOT_SENT, out


async def node_of(stack, version, folder):
    stack.enter_context(trio.fail_after(HANGS))
    (program := folder / "numbers_app.py").write_text(PROGRAM)
    return await (await start(stack, version, "n1", "127.0.0.1:1", program=program)).wait_address()


async def test_a_node_of_the_previous_release_serves_todays_commands(previous, run, tmp_path):
    async with AsyncExitStack() as stack:
        address = await node_of(stack, previous, tmp_path)
        for words, shown in COMMAND_OUTPUTS.items():
            status, out, err = await trio.to_thread.run_sync(run, *words.split(), "--join", address)
            assert (status, shown in f"\n{out}") == (0, True), (words, out, err)


async def test_the_commands_of_the_previous_release_read_todays_answers(previous, tmp_path):
    async with AsyncExitStack() as stack:
        command = [sys.executable, "-P", "-c", COMMAND_LINES, await node_of(stack, ROOT, tmp_path), *COMMAND_OUTPUTS]
        environ = {**environment(), "PYTHONPATH": str(previous)}
        done = await trio.run_process(command, env=environ, capture_stdout=True)
    assert [shown for shown in COMMAND_OUTPUTS.values() if shown not in done.stdout.decode()] == []
