"""Each key and run that a command prints is taken by each command that takes one."""

import json
import os
import random

import pytest

from swimring.cli.app import app
from swimring.client import Mesh, connect_blocking
from swimring.identity import key_bytes
from tests.support.state.listed_keys import count, flows, nap
from tests.support.system.command_runner import run  # noqa: F401 - a fixture
from tests.support.system.processes import nodes_of

ORDINARY = ["-100123", "-1.5", "می\u200cخورم", "👩\u200d💻", '"ada"', "42", "null"]
PIECES = [*'"\\- \n\të\u2028\u200c1e@=', "\\n", "\\x41", "--json", "[red]"]


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    options = ["--storage", str(tmp_path_factory.mktemp("listed") / "keys.sqlite")]
    with nodes_of("tests.support.state.listed_keys:services", {"a": options}, cluster=f"listed-{os.getpid()}") as nodes:
        yield nodes["a"].address


@pytest.fixture
def command(address, run):  # noqa: F811 - the fixture
    def run_command(*arguments, status=0):
        found, out, err = run(*arguments, "--join", address)
        assert found == status, (arguments, err)
        return out

    return run_command


def drawn_texts(seed):
    rng = random.Random(seed)
    return sorted({*ORDINARY, *("".join(rng.choices(PIECES, k=rng.randint(1, 4))) for _ in range(12))})


def commands_that_take(name):
    found, pending = set(), [("", app)]
    while pending:
        path, one = pending.pop()
        pending += [(f"{path} {word}".strip(), one[word]) for word in one if not word.startswith("-")]
        if one.default_command and any(name in each.names for each in one.assemble_argument_collection()):
            found.add(path)
    return found


def test_the_tests_below_have_each_command_that_takes_a_key_or_a_run():
    of_secrets = {"keys use", "keys remove"}
    of_states = {f"state {one}" for one in ("restart", "show", "delete", "pause", "resume")}
    taking = commands_that_take("KEY") | commands_that_take("--key")
    assert taking - of_secrets == {"call", "calls", "lookup", "trace", *of_states}
    assert commands_that_take("RUN") == {f"workflows {one}" for one in ("show", "retry", "resolve", "cancel", "delete")}


@pytest.mark.slow
def test_each_listed_key_is_that_key_for_each_command(address, command, monkeypatch):
    keys, traced = [*drawn_texts(0), b"\xff\x00", b"-\x80"], []

    looked_up, lookup = [], Mesh.lookup

    def note_looked_up(mesh, key, *arguments):
        looked_up.append(key_bytes(key))
        return lookup(mesh, key, *arguments)

    async def note_traced(mesh, key, *arguments, **options):
        traced.append(key_bytes(key))
        return []

    monkeypatch.setattr("swimring.cli.cluster.trace._print_calls", note_traced)
    monkeypatch.setattr(Mesh, "lookup", note_looked_up)
    with connect_blocking(address) as mesh:
        for key in keys:
            mesh.call(count, key)
        lines = command("state", "list", "counts").split("\n")[:-1]
        assert (len(lines), set(ORDINARY) <= set(lines)) == (len(keys), True)
        for line in lines:
            assert command("call", "counts", "count", "--key", line) == "2\n"
            assert json.loads(command("state", "show", "counts", line))["state"] == 2
            for change in "pause", "resume":
                assert json.loads(command("state", change, "counts", "notes", line, "--json"))["changed"] == 1
            assert line in command("state", "restart", "counts", line)
            assert json.loads(command("calls", "counts", line, "--json")) == []
            command("lookup", line, "--service", "counts")
            command("trace", line, "--service", "counts")
        assert set(traced) == set(looked_up) == set(map(key_bytes, keys))
        assert {mesh.call(count, key) for key in keys} == {3}
    assert all(command("state", "delete", "counts", line).startswith("deleted") for line in lines)
    assert command("state", "list", "counts") == ""


@pytest.mark.slow
def test_each_listed_run_is_that_run_for_each_command(address, command, run):  # noqa: F811 - the fixture
    ids = drawn_texts(1)
    with connect_blocking(address) as mesh:
        for run_id in ids:
            mesh.call(nap, run_id)
    table = command("workflows", "list", flows.name).split("\n")
    lines = [row.partition("  ")[0] for row in table if "sleeper" in row]
    assert (len(lines), set(ORDINARY) <= set(lines)) == (len(ids), True), table
    for line in lines:
        assert command("workflows", "show", flows.name, line).startswith(f"{line}: sleeper")
        for refused in (["retry", flows.name, line], ["resolve", flows.name, line, "9", "--result", "1"]):
            assert "NoSuchRun" not in "".join(run("workflows", *refused, "--join", address)[1:])
        command("workflows", "cancel", flows.name, line, "--force")
        assert command("workflows", "delete", flows.name, line) == f"{line} is deleted\n"
    assert "sleeper" not in command("workflows", "list", flows.name)
