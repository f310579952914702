"""Several real nodes start or stop at once, with PostgreSQL, under load and while rooms have guests."""

import itertools
import random
import signal
from contextlib import AsyncExitStack

import pytest
import trio

from swimring.client import connect
from tests.compatibility.test_rolling_upgrade import ROOT
from tests.support.releases import open_rooms
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment, started

pytestmark = pytest.mark.release

ROOMS = [f"{kind} {number}" for kind in open_rooms.rooms for number in range(6)]
COUNTERS = [f"counter {number}" for number in range(24)]


class Fleet:
    def __init__(self, stack, storage, program=open_rooms):
        self.nodes = []
        self._stack = stack
        self._storage = storage
        self._program = program
        self._names = (f"n{number}" for number in itertools.count())

    async def start(self, count, version):
        """Start nodes at once, and wait until all serve."""
        join = await self.nodes[0].wait_address() if self.nodes else "127.0.0.1:1"
        app = f"{self._program.__file__}:app"
        run = "run", app, "--cluster", "shapes", "--listen", "127.0.0.1:0", "--admin", "off"
        place = {"cwd": version, "environ": {**environment(), "PYTHONPATH": str(version)}}
        for _ in range(count):
            options = "--name", next(self._names), "--join", join, "--storage", self._storage
            self.nodes.append(await self._stack.enter_async_context(started(*run, *options, **place)))
        for node in self.nodes:
            await node.wait_address()

    async def stop(self, nodes):
        """Signal nodes at once, and wait until all have ended well."""
        for node in nodes:
            node.signal(signal.SIGTERM)
        for node in nodes:
            assert await node.wait_ended() == 0, node.said
            self.nodes.remove(node)


class Load:
    """Each answer has to show exactly the changes so far. Any error of a call fails the test."""

    def __init__(self, mesh):
        self._mesh = mesh
        self._answers = dict.fromkeys(ROOMS + COUNTERS, 0)
        self._greetings = dict.fromkeys(ROOMS, 0)
        self._changed = trio.lowlevel.ParkingLot()

    async def run(self):
        async with trio.open_nursery() as nursery:
            for key in self._answers:
                nursery.start_soon(self._change, key)
            for key in ROOMS:
                nursery.start_soon(self._attend, key)

    async def _change(self, key):
        dice = random.Random(key)
        for number in itertools.count():
            if key in ROOMS:
                assert await self._mesh.call(open_rooms.say, key, number) == list(range(number + 1))
            else:
                assert await self._mesh.call(open_rooms.count, key, dice.choice([0, 0.3])) == number + 1
            self._answers[key] += 1
            self._changed.unpark_all()
            await trio.sleep(dice.uniform(0, 0.3))

    async def _attend(self, key):
        async with self._mesh.follow(open_rooms.attend, key) as greetings:
            async for _ in greetings:
                self._greetings[key] += 1
                self._changed.unpark_all()

    async def wait_served(self):
        """Wait until each room has greeted its guest, and each key has answered a call that began after this one."""
        before = dict(self._answers)
        while not all(self._greetings.values()) or any(self._answers[key] < before[key] + 2 for key in before):
            await self._changed.park()


async def blue_green(fleet):
    blue = list(fleet.nodes)
    await fleet.start(len(blue), ROOT)
    await fleet.stop(blue)


async def out_and_in(fleet):
    await fleet.start(4, ROOT)
    await fleet.stop(fleet.nodes[1:5])


@pytest.mark.parametrize(
    ("nodes", "is_upgrade", "deploy"),
    [(3, False, blue_green), (2, False, out_and_in), (3, True, blue_green)],
    ids=["blue-green", "2 to 6 to 2 nodes", "blue-green from the previous release"],
)
async def test_no_call_fails_and_no_change_is_lost_or_doubled(nodes, is_upgrade, deploy, postgres, previous):
    version = previous if is_upgrade else ROOT
    with trio.fail_after(3 * HANGS):
        async with AsyncExitStack() as stack:
            fleet = Fleet(stack, postgres.url(postgres.new_database()))
            await fleet.start(1, version)
            await fleet.start(nodes - 1, version)
            mesh = await stack.enter_async_context(connect(await fleet.nodes[0].wait_address(), cluster="shapes"))
            load = Load(mesh)
            nursery = await stack.enter_async_context(trio.open_nursery())
            nursery.start_soon(load.run)
            await load.wait_served()
            await deploy(fleet)
            await load.wait_served()
            nursery.cancel_scope.cancel()
