"""A roll from the previous release and back, while rooms have guests and lines that only their exits store."""

import itertools
from contextlib import AsyncExitStack
from pathlib import Path

import trio

import swimring
from swimring.client import connect
from tests.compatibility.conftest import PREVIOUS_VERSION
from tests.compatibility.test_rolling_upgrade import ROOT, roll, start
from tests.support.releases import open_rooms
from tests.support.suite.hanging import HANGS

KEYS = [f"{kind} {number}" for kind in open_rooms.rooms for number in range(4)]


async def test_open_rooms_keep_their_lines_and_guests_in_a_roll_and_back(previous, tmp_path):
    versions = {}
    said = dict.fromkeys(KEYS, 0)
    changed = trio.lowlevel.ParkingLot()

    async def talk(key):
        for line in itertools.count():
            assert await mesh.call(open_rooms.say, key, line) == list(range(line + 1))
            said[key] += 1
            changed.unpark_all()
            await trio.sleep(0.2)

    async def attend(key):
        async with mesh.follow(open_rooms.attend, key) as greetings:
            async for version in greetings:
                versions[key] = version

    async def wait_served_by(version):
        before = dict(said)
        with trio.fail_after(HANGS):
            for key in KEYS:
                while versions.get(key) != version or said[key] < before[key] + 2:
                    await changed.park()

    how = {"program": Path(open_rooms.__file__), "storage": tmp_path / "rooms.sqlite"}
    async with AsyncExitStack() as stack:
        nodes = [await start(stack, previous, "n00", "127.0.0.1:1", **how)]
        mesh = await stack.enter_async_context(connect(await nodes[0].wait_address(), cluster="rolled"))
        nursery = await stack.enter_async_context(trio.open_nursery())
        for key in KEYS:
            nursery.start_soon(talk, key)
            nursery.start_soon(attend, key)
        await wait_served_by(PREVIOUS_VERSION)
        nodes = await roll(stack, nodes, ROOT, turn=1, **how)
        await wait_served_by(swimring.__version__)
        await roll(stack, nodes, previous, turn=2, **how)
        await wait_served_by(PREVIOUS_VERSION)
        nursery.cancel_scope.cancel()
