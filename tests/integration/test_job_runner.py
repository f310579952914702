"""The job runner of the examples: a job goes on with the step at which its node was killed."""

from __future__ import annotations

import os
import signal
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

import trio

from swimring.client import connect
from swimring.recipes import Schedule
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import EXAMPLES, Running, address_in, open_pidfd, started
from tests.support.web.web_workers import wait_members

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from swimring.client import Mesh
    from swimring.recipes import RunStatus

JOBS = """
[jobs.import]
every = 31536000
steps = ["echo one >> done", "echo two >> done; echo $$ > ready; exec cat gate", "echo three >> done; echo > ready"]

[jobs.broken]
every = 31536000
steps = ["exit 3"]
lock = "disk"

[node]
listen = "127.0.0.1:0"
cluster = "job-runner"
"""
"""The interval is a year, since a daily job would start by itself in a test that runs at midnight."""
jobs = Schedule("jobs", replicas=1)
"""To call the service. The processes read their jobs from the file."""


@asynccontextmanager
async def three_nodes(folder: Path) -> AsyncIterator[tuple[dict[str, Running], Mesh]]:
    """Run the program three times with the same jobs."""
    command, address = (sys.executable, str(EXAMPLES / "job_runner.py")), "127.0.0.1:1"
    async with AsyncExitStack() as stack:
        nodes = {}
        for name in "abc":
            file = folder / f"{name}.toml"
            file.write_text(f'{JOBS}name = "{name}"\njoin = ["{address}"]\n')
            nodes[name] = await stack.enter_async_context(started(str(file), command=command, cwd=folder))
            address = address_in(await nodes[name].wait_said(f"{name} at "))
        mesh = await stack.enter_async_context(connect(address, service="jobs"))
        await wait_members(mesh, fresh=3, before=set())
        yield nodes, mesh


async def read(pipe: Path) -> str:
    """Return what the next step writes into a named pipe."""
    return await trio.to_thread.run_sync(pipe.read_text, abandon_on_cancel=True)


async def find_run(mesh: Mesh, job: str) -> RunStatus:
    """Return the current run, or else the last one."""
    status = await jobs.status(mesh, job)
    run = status and (status.running or status.last)
    assert run
    return run


async def kill_node_of(command: int, node: Running) -> None:
    """Kill a node, and wait until the command that it has started ends as well."""
    ended = open_pidfd(command)
    try:
        node.signal(signal.SIGKILL)
        await trio.lowlevel.wait_readable(ended)
    finally:
        os.close(ended)


async def test_a_job_goes_on_at_the_step_at_which_its_node_was_killed(tmp_path: Path) -> None:
    ready, gate = tmp_path / "ready", tmp_path / "gate"
    for pipe in (ready, gate):
        os.mkfifo(pipe)
    with trio.fail_after(HANGS):
        async with three_nodes(tmp_path) as (nodes, mesh):
            await jobs.start(mesh, "import")
            command = int(await read(ready))
            run = await find_run(mesh, "import")
            assert (run.attempt, run.saved) == (1, 1)
            await kill_node_of(command, nodes.pop(run.node))

            assert int(await read(ready)) != command
            gate.write_text("")
            assert await read(ready) == "\n"
            assert (tmp_path / "done").read_text().split() == ["one", "two", "two", "three"]
            run = await find_run(mesh, "import")
            assert (run.attempt, run.error) == (2, "")

            await jobs.start(mesh, "broken")
            async with trio.open_nursery() as nursery:
                for node in nodes.values():
                    nursery.start_soon(until_failed, node, nursery.cancel_scope)


async def test_a_wrong_file_is_refused_with_what_is_allowed(tmp_path: Path) -> None:
    file = tmp_path / "jobs.toml"
    program = str(EXAMPLES / "job_runner.py")
    for text, says in (
        ("", "jobs: not set; a table for each job"),
        (
            '[jobs.x]\nsteps = ["echo one"]\nevry = 5',
            "job x: found 'evry'; there is no such setting; the nearest is every",
        ),
        ('[jobs.x]\nsteps = "echo one"', "steps: found 'echo one'; in job x it takes a list"),
        ('[jobs.x]\nsteps = ["echo one"]\nevery = "soon"', "every: found 'soon'; in job x it takes a time"),
        (
            'timezone = "Europe/Zurich"',
            "top level: found 'timezone'; there is no such setting; the nearest is time-zone",
        ),
        ('[Node]\nsecret_file = "x"', "top level: found 'Node'; there is no such setting; the nearest is node"),
        ('[node]\nsecretfile = "x"', "node: found 'secretfile'; there is no such setting; the nearest is secret-file"),
        ("[jobs.x]\nsteps =", f"config: found '{file}"[:40]),
    ):
        file.write_text(f"{text}\n")
        ended = await trio.run_process([sys.executable, program, str(file)], check=False, capture_stderr=True)
        assert ended.returncode == 1
        assert ended.stderr.decode().startswith(f"{file}: {says}")
    ended = await trio.run_process([sys.executable, program], check=False, capture_stderr=True)
    assert ended.stderr.decode() == f"usage: python {program} jobs.toml\n"


async def until_failed(node: Running, others: trio.CancelScope) -> None:
    """Wait until a job has failed there; then end the waiting for the others."""
    await node.wait_said("RuntimeError: step 1 ended with status 3: exit 3")
    others.cancel()


async def test_a_file_of_windows_is_read_and_a_drain_ends_the_program(tmp_path: Path) -> None:
    file = tmp_path / "jobs.toml"
    text = 'time-zone = "Europe/Zurich"\n' + JOBS.replace("31536000", '"365d"') + 'name = "a"\ndrain_within = "500ms"\n'
    file.write_text(text, encoding="utf-16", newline="\r\n")
    async with started(str(file), command=(sys.executable, str(EXAMPLES / "job_runner.py")), cwd=tmp_path) as node:
        address = address_in(await node.wait_said("a at "))
        await trio.run_process([sys.executable, "-m", "swimring", "drain", "a", "--join", address], capture_stdout=True)
        with trio.fail_after(HANGS):
            assert await node.process.wait() == 0
