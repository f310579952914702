"""Backlogs are consumed in order while a cluster on PostgreSQL is rolled from the previous release, back, and forth."""

import signal
from contextlib import AsyncExitStack
from pathlib import Path

import trio

from swimring.client import connect
from tests.support.releases import rolled_queues
from tests.support.releases.rolled_queues import add, follow
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment, started

KEYS = "abc"
EACH_TIME = 151


async def wait_state(mesh, key, is_reached):
    async with mesh.open(follow, key) as states:
        async for state, waiting in states:
            if is_reached(state):
                return state, waiting
    return None


async def test_no_record_is_lost_and_each_finish_counts_once_in_a_roll_and_back(postgres, previous, tmp_path):
    where = postgres.url(postgres.new_database())
    (tmp_path / "rolled_queues.py").write_text(Path(rolled_queues.__file__).read_text())  # noqa: ASYNC240
    (tmp_path / "slow").touch()

    async def add_node(number, address):
        environ = environment() | ({} if number % 2 else {"PYTHONPATH": str(previous)})
        options = "--name", f"n{number}", "--listen", "127.0.0.1:0", "--admin", "off", "--hand-over-within", "60"
        run = "run", "rolled_queues:app", "--cluster", "rolled-queues", "--storage", where, "--join", address
        node = await stack.enter_async_context(started(*run, *options, cwd=tmp_path, environ=environ))
        return node, await node.wait_address()

    async def add_and_see_progress(mesh, key, numbers):
        await mesh.call(add, key, numbers)
        before, _ = await wait_state(mesh, key, lambda _: True)
        _, waiting = await wait_state(mesh, key, lambda state: state.get("singles") != before.get("singles"))
        assert waiting > 0

    added = []
    with trio.fail_after(HANGS):
        async with AsyncExitStack() as stack:
            node, address = await add_node(0, "127.0.0.1:1")
            for number in range(1, 4):
                added += (numbers := [*range(len(added) + 1, len(added) + 1 + EACH_TIME)])
                async with connect(address) as mesh, trio.open_nursery() as nursery:
                    for key in KEYS:
                        nursery.start_soon(add_and_see_progress, mesh, key, numbers)
                leaving, (node, address) = node, await add_node(number, address)
                leaving.signal(signal.SIGTERM)
                assert await leaving.wait_ended() == 0, leaving.said
            (tmp_path / "slow").unlink()

            def has_all(state):
                return state.get("singles", [])[-1:] == state.get("batches", [])[-1:] == added[-1:]

            async with connect(address) as mesh:
                for key in KEYS:
                    assert await wait_state(mesh, key, has_all) == ({"singles": added[::2], "batches": added}, 0)
    taken = dict.fromkeys((tmp_path / "taken").read_text().splitlines())
    for key in KEYS:
        assert [line for line in taken if line.startswith(key)] == [f"{key} {number}" for number in added]
