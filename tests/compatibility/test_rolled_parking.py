"""Parked reminders in a roll from release 0.5 and back, on PostgreSQL. Real deaths of processes park them."""

import json
import signal
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from swimring.client import connect
from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.state import stuck_shop
from tests.support.suite.hanging import HANGS
from tests.support.system.command_runner import run  # noqa: F401 - a fixture

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("each_release", ["8dc49e9e"], indirect=True)]


async def test_each_parked_reminder_stays_stored_and_runs_after_the_roll(each_release, postgres, run, tmp_path):  # noqa: F811, PLR0915
    storage = postgres.url(postgres.new_database())
    (bug := tmp_path / "bug").touch()

    async def node_of(version, name, join="127.0.0.1:1"):
        return await start(stack, version, name, join, program=Path(stuck_shop.__file__), storage=storage)

    async def swimring(node, words):
        return await trio.to_thread.run_sync(run, *words.split(), "--join", await node.wait_address())

    async def park(node, version, name, key):
        await swimring(node, f"call inventory order --key {key} deadly_while={bug}")
        for _ in range(3):
            await node.wait_ended()
            node = await node_of(version, name)
        await node.wait_said("is parked")
        await write(node, key)  # behind the turn that parks it
        return node

    async def write(node, key):
        assert (await swimring(node, f"call inventory order --key {key} deadly_while=x name=late after=9999"))[0] == 0

    async def restart_through(receiver, *, owner):
        """Only the release of the owner decides whether a key can be restarted."""
        async with connect(await receiver.wait_address()) as mesh:
            while not (keys := [key for key in range(200) if mesh.lookup(key).name == owner]):
                await mesh.wait_changed(mesh.members)
        _, _, err = await swimring(receiver, f"state restart inventory {keys[0]}")
        assert ("the key has no state" if owner == "new" else ": old runs an earlier release") in err

    async def roll(node, version, name):
        successor = await node_of(version, name, await node.wait_address())
        status, _, err = await swimring(successor, "calls --parked")
        assert (status, err.count("\n"), "from old: --parked needs release 0.6" in err) == (1, 1, True)
        assert (await swimring(successor, "calls inventory"))[::2] == (0, "")
        await restart_through(node, owner=name)
        node.signal(signal.SIGTERM)
        await node.wait_ended()
        return successor

    async def parked(node):
        lines = map(json.loads, (await swimring(node, "state export inventory"))[1].splitlines()[1:-1])
        return {one["key"]: one["state"] for one in lines if any(each.get("parked") for each in one["reminders"])}

    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(3 * HANGS))
        node = await park(await node_of(each_release, "old"), each_release, "old", "ada")
        node = await park(await roll(node, ROOT, "new"), ROOT, "new", "bob")
        assert await parked(node) == {"ada": 0, "bob": 0}
        bug.unlink()

        node = await roll(node, each_release, "old")
        for key in ("ada", "bob"):
            await write(node, key)
        assert await parked(node) == {"ada": 0, "bob": 0}
        line = "ada of inventory was not restarted: old runs an earlier release, and this command needs 0.6"
        assert await swimring(node, "state restart inventory ada") == (1, "", f"swimring: {line}: update it first\n")

        node = await roll(node, ROOT, "new")
        assert await parked(node) == {"ada": 0, "bob": 0}
        for key in ("ada", "bob"):
            assert (await swimring(node, f"state restart inventory {key} --parked"))[1].endswith("run again: 1\n")
            assert (await swimring(node, f"call inventory wait_sent --key {key}"))[1] == "1\n"
        assert await parked(node) == {}
