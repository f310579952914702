"""Parked reminders, deadlocks and due rows in a roll with release 0.5, with real processes and PostgreSQL."""

import json
import signal
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from swimring import CallError
from swimring.builtin import describe
from swimring.client import connect
from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.releases import waiting_keys
from tests.support.state import stuck_shop
from tests.support.suite.hanging import HANGS
from tests.support.system.command_runner import run  # noqa: F401 - a fixture

pytestmark = [pytest.mark.release, pytest.mark.parametrize("each_release", ["8dc49e9e"], indirect=True)]


async def test_each_parked_reminder_stays_stored_and_runs_after_the_roll(each_release, postgres, run, tmp_path):  # noqa: F811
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


async def test_new_nodes_end_a_deadlock_and_find_due_rows_although_an_old_node_is_their_reader(each_release, postgres):
    options = {"program": Path(waiting_keys.__file__), "storage": postgres.url(postgres.new_database())}
    errors = []

    async def call_in_order(first, *others):
        try:
            await mesh.call(waiting_keys.pass_on, keys[first], [keys[one] for one in others])
        except CallError as error:
            errors.append(str(error))

    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(3 * HANGS))
        old, *new = "d", "a", "b", "c"
        nodes = [await start(stack, each_release, old, "127.0.0.1:1", **options)]
        nodes += [await start(stack, ROOT, name, await nodes[0].wait_address(), **options) for name in new]
        mesh = await stack.enter_async_context(connect(await nodes[0].wait_address()))
        while [describe(one)["takes"] for one in mesh.members] != ["all"] * 4:
            await mesh.wait_changed(mesh.members)
        assert mesh.lookup("swimring.due").name == old
        keys = {mesh.lookup(f"due {number}").name: f"due {number}" for number in range(200)}
        for key in keys.values():
            await mesh.call(waiting_keys.plan, key, 33)  # beyond the 30 s for which a node remembers a closed key
        keys = {mesh.lookup(str(number)).name: str(number) for number in range(200)}
        while not errors:  # on a busy machine, the calls may not overlap
            async with trio.open_nursery() as nursery:
                nursery.start_soon(call_in_order, new[0], old, new[1])
                nursery.start_soon(call_in_order, new[1], new[0])
        assert ["deadlock" in error for error in errors] == [True]
        for node in nodes:
            await node.wait_said("has rung")
