"""Runs go on while a cluster on PostgreSQL is rolled from the previous release, back, and forth."""

import signal
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
import trio

from swimring.client import connect
from swimring.recipes import RunFailed
from tests.support.releases import rolled_runs
from tests.support.releases.rolled_runs import ROUNDS, Meeting, child, flows, go, meter, parent, purchase, speech
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment, started

PROGRAM = Path(rolled_runs.__file__).read_text()
BEFORE_WINTER = Meeting(datetime(2030, 10, 24, 9, tzinfo=ZoneInfo("Europe/Berlin")))
WORKERS = ["a", "b", "c", "waits.child"]


async def wait_pending(mesh, run_id, *pending):
    async with flows.watch(mesh, run_id) as statuses:
        async for status in statuses:
            assert status.status == "running", status
            if status.pending == list(pending) and not status.unread_signals:
                return


async def test_journals_replay_and_no_step_is_repeated_in_a_roll_and_back(postgres, previous, tmp_path):
    where = postgres.url(postgres.new_database())
    (tmp_path / "rolled_runs.py").write_text(PROGRAM)
    (tries := tmp_path / "tries").touch()

    async def add_node(number, address):
        environ = environment() | ({} if number % 2 else {"PYTHONPATH": str(previous), "IS_RELEASE": "1"})
        options = "--name", f"n{number}", "--listen", "127.0.0.1:0", "--admin", "off", "--hand-over-within", "60"
        run = "run", "rolled_runs:flows", "--cluster", "rolled-runs", "--storage", where, "--join", address
        node = await stack.enter_async_context(started(*run, *options, cwd=tmp_path, environ=environ))
        return node, await node.wait_address()

    with trio.fail_after(HANGS):
        async with AsyncExitStack() as stack:
            node, address = await add_node(0, "127.0.0.1:1")
            async with connect(address) as mesh:
                for run_id in WORKERS[:-1]:
                    await child.start(mesh, run_id, BEFORE_WINTER, ROUNDS)
                await meter.start(mesh, "meter", 0)
                for run_id, rounds in ("waits", ROUNDS), ("has read", 0):
                    await parent.start(mesh, run_id, BEFORE_WINTER, rounds)
                    await wait_pending(mesh, run_id, "call flows:child.result")
                await go.send(mesh, "has read.child", None)
                await wait_pending(mesh, "has read", "wait go")

            for number in range(ROUNDS):
                async with connect(address) as mesh:
                    for run_id in *WORKERS, "meter":
                        await go.send(mesh, run_id, None)
                    await wait_pending(mesh, "meter", "wait go")
                while tries.read_text().count("\n") < len(WORKERS) * (number + 1):  # noqa: ASYNC110 - no event
                    await trio.sleep(0.05)
                leaving, (node, address) = node, await add_node(number + 1, address)
                leaving.signal(signal.SIGTERM)
                await trio.sleep(1)  # the runs move, while their steps go on
                (tmp_path / str(number)).touch()
                assert await leaving.wait_ended() == 0, leaving.said

            async with connect(address) as mesh:
                for run_id in *WORKERS, "meter", "waits", "has read":
                    await go.send(mesh, run_id, None)
                for workflow, run_id in (child, "a"), (parent, "waits"):
                    assert await workflow.result(mesh, run_id) == [(False, "+0100"), (True, "+0100"), (False, "+0100")]
                for run_id in "b", "c":
                    await child.result(mesh, run_id)
                assert (await parent.result(mesh, "has read"), await meter.result(mesh, "meter")) == ([], ROUNDS)
    assert sorted(tries.read_text().splitlines()) == [f"{run} {number}" for run in WORKERS for number in range(ROUNDS)]


async def test_a_cancellation_reaches_a_step_that_the_other_release_runs(previous, tmp_path):
    (tmp_path / "rolled_runs.py").write_text(PROGRAM)

    def start_node(name, address, **variables):
        options = "--name", name, "--listen", "127.0.0.1:0", "--admin", "off", "--join", address
        run = "run", "rolled_runs:flows", "--cluster", "rolled-stops", "--storage", "flows.sqlite"
        return started(*run, *options, "--hand-over-within", "600", cwd=tmp_path, environ=environment() | variables)

    async def start_speech(mesh, run_id):
        await speech.start(mesh, run_id)
        await wait_pending(mesh, run_id, "step speak")

    async def cancel_after_its_move(mesh, run_id, owner):
        members = mesh.members
        while mesh.lookup(run_id, flows).name != owner or any(
            m.metadata.ring_weight for m in members if m.name != owner
        ):
            members = await mesh.wait_changed(members)
        await flows.cancel(mesh, run_id)

    with trio.fail_after(HANGS):
        async with AsyncExitStack() as stack:
            new = await stack.enter_async_context(start_node("new", "127.0.0.1:1"))
            address = await new.wait_address()
            async with connect(address) as mesh:
                await start_speech(mesh, "begun today")

            old = await stack.enter_async_context(start_node("old", address, PYTHONPATH=str(previous), IS_RELEASE="1"))
            address = await old.wait_address()
            async with connect(address) as mesh:
                new.signal(signal.SIGTERM)
                await cancel_after_its_move(mesh, "begun today", "old")
                assert await speech.result(mesh, "begun today") == "interrupted"
                assert await new.wait_ended() == 0, new.said
                await start_speech(mesh, "begun before")

            newer = await stack.enter_async_context(start_node("newer", address))
            async with connect(await newer.wait_address()) as mesh:
                old.signal(signal.SIGTERM)
                await cancel_after_its_move(mesh, "begun before", "newer")
                assert await speech.result(mesh, "begun before") == "interrupted"
                assert await old.wait_ended() == 0, old.said
    assert "WARNING" not in new.said + old.said + newer.said


async def test_a_run_that_has_repeated_a_call_goes_on_with_the_previous_release(previous, tmp_path):
    (tmp_path / "rolled_runs.py").write_text(PROGRAM)

    @asynccontextmanager
    async def alone(**variables):
        run = "run", "rolled_runs:flows", "--cluster", "rolled-calls", "--storage", "flows.sqlite"
        options = "--listen", "127.0.0.1:0", "--admin", "off", "--join", "127.0.0.1:1"
        async with started(*run, *options, cwd=tmp_path, environ=environment() | variables) as node:
            async with connect(await node.wait_address()) as mesh:
                yield mesh
            node.signal(signal.SIGTERM)
            assert await node.wait_ended() == 0, node.said

    async def next_status(mesh):
        async with flows.watch(mesh, "order") as statuses:
            async for status in statuses:
                if status.status != "running":
                    return status.status
        return None

    with trio.fail_after(HANGS):
        async with alone() as mesh:
            await purchase.start(mesh, "order")
            with pytest.raises(RunFailed):
                await purchase.result(mesh, "order")
            (tmp_path / "ticket").write_text("seat 7")
            await flows.retry(mesh, "order")
            await wait_pending(mesh, "order", "wait go")
        async with alone(PYTHONPATH=str(previous), IS_RELEASE="1") as mesh:
            await go.send(mesh, "order", None)
            assert await next_status(mesh) == "done"
            assert await purchase.result(mesh, "order") == "seat 7"
