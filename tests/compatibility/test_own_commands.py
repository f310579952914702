"""swimring's own commands between today's code and each release.

For a release, write its contract, and never change that file again:

    swimring contract write swimring.service.builtin_api:api > tests/support/releases/own_commands_0_6.py
"""

import re
import sys
from contextlib import AsyncExitStack

import pytest
import trio

from swimring import InvalidRequest, NoSuchHandler, __version__
from swimring._internal.commands import COMMANDS, NAMESPACE, is_before
from swimring.client import connect
from swimring.service import builtin_api
from tests.compatibility.conftest import RELEASES
from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.suite.hanging import HANGS
from tests.support.suite.tiers import all_but_last
from tests.support.system.command_runner import run  # noqa: F401 - a fixture
from tests.support.system.processes import environment

# ruff: noqa: F811 - the fixture

TODAY = "swimring.service.builtin_api:api"
CONTRACTS = sorted(path.stem for path in ROOT.glob("tests/support/releases/own_commands_*.py"))
by_release = pytest.mark.parametrize(
    ("each_release", "number"),
    all_but_last(pytest.mark.release, [(commit, f"0.{minor}") for minor, commit in enumerate(RELEASES, 1)]),
    indirect=["each_release"],
)

REQUIRED = {
    "collect_keys": {"after": b"", "prefix": b""},
    "read_key": {"of": b"k"},
    "write_state": {"of": b"k", "state": b"", "reminders": [], "replace": False},
}
"""The commands that have later fields, with the fields that every release needs."""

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


@pytest.mark.parametrize("released", CONTRACTS)
def test_nothing_breaks_the_callers_of_a_release(run, released):
    status, out, _ = run("contract", "check", f"tests.support.releases.{released}:api", TODAY)
    assert status == 0, out


def test_the_contract_of_this_release_is_checked_in(run):
    major, minor, *_ = __version__.split(".")
    status, out, err = run("contract", "check", TODAY, f"tests.support.releases.own_commands_{major}_{minor}:api")
    assert status == 0, out + err


async def node_of(stack, version, folder):
    stack.enter_context(trio.fail_after(HANGS))
    (program := folder / "numbers_app.py").write_text(PROGRAM)
    return await (await start(stack, version, "n1", "127.0.0.1:1", program=program)).wait_address()


def commands_of(number):
    """Return command lines that a release has, each with a part of its output."""
    lines = [
        ("0.1", "call app keep --key ada", ""),
        ("0.1", "members --json", '"takes": "all"'),
        ("0.1", "uncordon n1", "n1 takes keys again"),
        ("0.2", "state list app", "\nada\n"),
        ("0.3", "state export app", '{"key": "ada", "state": 7}'),
        ("0.3", "config set log-level info", "log-level is info"),
        ("0.3", "state delete app ada", "deleted ada"),
    ]
    return {words: shown for since, words, shown in lines if not is_before(number, since)}


@pytest.mark.slow
@by_release
async def test_a_node_of_a_release_has_what_the_table_says_and_serves_todays_commands(
    each_release, number, run, tmp_path
):
    declared = {one.cmd: one for one in builtin_api.api.endpoints if not one.has_items}
    if is_before(number, "0.4"):  # these report the version of the installed package, which is today's here
        (each_release / "swimring-0.1.0.dist-info").mkdir()
        (each_release / "swimring-0.1.0.dist-info" / "METADATA").write_text("Name: swimring\nVersion: 0.1.0\n")
    async with AsyncExitStack() as stack:
        address = await node_of(stack, each_release, tmp_path)
        mesh = await stack.enter_async_context(connect(address))
        for cmd, row in COMMANDS.items():
            with pytest.raises(NoSuchHandler if is_before(number, row.since) else InvalidRequest):
                await mesh.request({"ns": NAMESPACE, "cmd": cmd, "unknown": 1})
        for cmd, fields in REQUIRED.items():
            if not is_before(number, COMMANDS[cmd].since):
                with pytest.raises(InvalidRequest, match="one of") as refused:  # it lists the fields that it takes
                    await mesh.request({"ns": NAMESPACE, "cmd": cmd, "service": "app", **fields, "unknown": 1})
                lacking = declared[cmd].signature.fields.keys() - re.findall(r"\w+", refused.value.reason)
                assert lacking == {name for name, since in COMMANDS[cmd].later_fields if is_before(number, since)}
        parts = list(builtin_api.NodeReport.__annotations__)
        assert (await mesh.call(builtin_api.statistics, None, about=parts))["running"] == []
        for words, shown in {**commands_of(number), "calls app ada": "no calls"}.items():
            status, out, err = await trio.to_thread.run_sync(run, *words.split(), "--join", address)
            assert (status, shown in f"\n{out}") == (0, True), (words, out, err)
        if is_before(number, "0.8"):
            status, _, err = await trio.to_thread.run_sync(run, "calls", "--tasks", "--join", address)
            assert (status, err) == (1, "swimring: no list from n1: --tasks needs release 0.8 there\n")
        status, out, err = await trio.to_thread.run_sync(run, "top", "--keys", "--join", address)
        if is_before(number, "0.7"):
            assert (status, out, err.count("\n")) == (1, "", 1)
            assert "top --keys needs swimring 0.7: update these nodes (n1)" in err
        else:
            assert (status, out.split()[0], err) == (0, "service", "")


@pytest.mark.slow
@by_release
async def test_the_commands_of_a_release_read_todays_answers(each_release, number, tmp_path):
    lines = commands_of(number)
    async with AsyncExitStack() as stack:
        command = [sys.executable, "-P", "-c", COMMAND_LINES, await node_of(stack, ROOT, tmp_path), *lines]
        environ = {**environment(), "PYTHONPATH": str(each_release)}
        done = await trio.run_process(command, env=environ, capture_stdout=True)
    assert [shown for shown in lines.values() if shown not in done.stdout.decode()] == []
