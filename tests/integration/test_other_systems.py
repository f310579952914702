"""Windows, macOS and Homebrew's Python, imitated on Linux by a ``sitecustomize`` module."""

import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from swimring.net import raise_descriptor_limit
from tests.support.laptops import beds
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import HELLO, environment, running, started

WINDOWS = (beds.WINDOWS / "sitecustomize.py").read_text()
MACOS = (beds.MACOS / "sitecustomize.py").read_text()
TESTS = """
import pytest
from swimring import HandlerFailed, Request, Service

app = Service("shop")
counts = app.own_keys(int, durable=True)

@app.on("add", idempotent=True)  # a mistake, which only a fault shows
async def add(request: Request, part: int) -> int:
    counts.of(request).state += 1 // part
    return counts.of(request).state

async def test_count(cluster):
    nodes = await cluster.start(2, app)
    await cluster.settled()
    caller = next(one for one in nodes if one is not cluster.owner_of("k"))
    assert await caller.node.call(add, "k", 1) == 1

async def test_traceback(cluster):
    [one] = await cluster.start(1, app)
    with pytest.raises(HandlerFailed):
        await one.node.call(add, "k", 0)
"""
PYTEST = ("-m", "pytest", "-q", "--disable-plugin-autoload", "-p", "swimring.testing.plugin")
OPEN = """
import sys, trio, swimring, swimring.client, swimring.testing

async def main():
    async with swimring.{}:
        pass

try:
    trio.run(main)
except swimring.ConfigError as error:
    sys.exit(str(error))
"""


def imitating(system, folder):
    (folder / "sitecustomize.py").write_text(system)
    (folder / "test_shop.py").write_text(TESTS)
    variables = {**environment(), "PYTHONPATH": f"{folder}{os.pathsep}{Path(__file__).parents[2]}"}
    variables.pop("PYTHONHASHSEED", None)
    return variables


def python(system, folder, *arguments):
    command = [sys.executable, *arguments]
    variables = imitating(system, folder)
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, timeout=HANGS, check=False)
    output = (done.stdout + done.stderr).decode()
    assert "Error in sitecustomize" not in output
    return done.returncode, output


def test_the_standard_library_is_recognised_if_the_prefix_of_python_is_a_link(tmp_path):
    (tmp_path / ".opt").symlink_to(sys.base_prefix)
    homebrew = (
        f"import sys; sys.base_prefix = sys.base_exec_prefix = '{tmp_path}/.opt'; sys.modules.pop('sysconfig', 0)"
    )
    status, output = python(homebrew, tmp_path, *PYTEST)
    assert status == 0, output


def test_on_windows_simulated_tests_run(tmp_path):
    status, output = python(WINDOWS, tmp_path, *PYTEST, "--swimring-seeds=2")
    assert (status, "2 passed" in output) == (0, True), output


def test_on_windows_an_exploration_finds_a_mistake_and_ends_with_its_status(tmp_path):
    status, output = python(WINDOWS, tmp_path, *PYTEST, "-k", "count", "--swimring-explore")
    assert (status, "assert 2 == 1" in output, '--swimring-fault "' in output) == (1, True, True), output
    assert '    pytest "test_shop.py::test_count" ' in output


async def test_on_windows_a_client_calls_and_a_contract_is_written(tmp_path, cluster):
    async with running(HELLO, "--cluster", cluster) as node:
        address = await node.wait_address()
        for arguments, expected in [
            (("call", "hello", "greet", "--key", "k", "name=Ada", "--join", address), "Ada"),
            (("contract", "write", HELLO), "hello"),
        ]:
            status, output = await trio.to_thread.run_sync(python, WINDOWS, tmp_path, "-m", "swimring", *arguments)
            assert (status, expected in output) == (0, True), output


@pytest.mark.parametrize(
    "arguments",
    [
        ("-m", "swimring", "run", HELLO, "--workers", "2"),
        ("-m", "swimring", "run", HELLO, "--dns", "0"),
        ("-m", "swimring", "run", HELLO, "--unix-socket", "node.sock"),
        ("-m", "swimring", "run", HELLO, "--join", "multicast"),
        ("-c", OPEN.format("client.connect('unix:/absent/node.sock')")),
        ("-c", OPEN.format("testing.open_real_cluster()")),
    ],
    ids=["workers", "DNS", "Unix socket of a node", "multicast", "Unix socket of a client", "real cluster"],
)
def test_on_windows_what_needs_unix_is_refused_in_one_line(tmp_path, arguments):
    status, output = python(WINDOWS, tmp_path, *arguments)
    assert status != 0
    assert [line.endswith("needs Linux, macOS or WSL") for line in output.splitlines()] == [True], output


@pytest.mark.parametrize(("most", "expected"), [(20_000, [16_384]), (10_240, [10_240]), (256, [])])
def test_a_refused_limit_of_open_files_is_no_error(monkeypatch, most, expected):
    accepted = []

    def set_limit(_kind, limits):
        if limits[0] > most:
            raise ValueError("current limit exceeds maximum limit")
        accepted.append(limits[0])

    monkeypatch.setattr(resource, "getrlimit", lambda _kind: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    raise_descriptor_limit()
    assert accepted == expected


async def test_on_macos_workers_say_which_nodes_share_the_connections_of_a_port(tmp_path, cluster):
    options = ("--cluster", cluster, "--listen", "127.0.0.1:0", "--workers", "2", "--http", "0", "--log-format", "json")
    with trio.fail_after(HANGS):
        async with started("run", HELLO, *options, environ=imitating(MACOS, tmp_path)) as workers:
            await workers.wait_said("only --workers share the connections")


GIVES_UP_READING = """
import os, anyio
from swimring.cli.common.standard_input import read_some

async def main():
    reading, writing = os.pipe()
    os.write(writing, b"item")
    print(await read_some(reading, 10))
    with anyio.move_on_after(0.1):
        await read_some(reading, 10)

anyio.run(main)
"""


def test_on_windows_a_command_ends_although_its_input_stays_open(tmp_path):
    assert python(WINDOWS, tmp_path, "-c", GIVES_UP_READING) == (0, "b'item'\n")
