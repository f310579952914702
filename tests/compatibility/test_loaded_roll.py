"""A loaded cluster on PostgreSQL rolls from the previous release and back, and one node crashes on the way."""

import itertools
import signal
from collections import Counter
from contextlib import AsyncExitStack

import pytest
import trio

from swimring.client import connect
from tests.compatibility.conftest import ROOT
from tests.support.releases import busy_wallets
from tests.support.releases.busy_wallets import add, balance, locks, pay, transfer
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment, started

pytestmark = pytest.mark.slow

PAYERS, MANY = [f"payer {number}" for number in range(6)], [f"one of many {number}" for number in range(30)]


class Load:
    """Repeats each kind of work until it is stopped, and checks every answer."""

    def __init__(self, mesh):
        self.mesh, self.done, self.is_stopped, self.fences = mesh.within(HANGS), Counter(), False, [0]

    async def repeat(self, work, name):
        while not self.is_stopped:
            await work(name, self.done[name] + 1)
            self.done[name] += 1
            await trio.sleep(0.05)

    async def pay(self, name, times):
        assert await self.mesh.call(pay, name, "bank") == -times

    async def transfer(self, name, times):
        await transfer.start(self.mesh, f"{name} {times}", f"from {name}", f"to {name}")
        assert await transfer.result(self.mesh, f"{name} {times}") == (-times, times)

    async def add_to_many(self, _name, times):
        results = await self.mesh.call_many(add, MANY, 1)
        assert {(outcome.value, outcome.error) for outcome in results.values()} == {(times, None)}

    async def hold(self, _name, _times):
        async with locks.hold(self.mesh, "door") as lock:
            assert lock.fence.number > self.fences[-1]
            self.fences.append(lock.fence.number)


async def test_no_call_fails_and_each_counts_once(postgres, previous):
    where, nodes, numbers = postgres.url(postgres.new_database()), [], itertools.count()

    async def add_node(version):
        join = await nodes[-1].wait_address() if nodes else "127.0.0.1:1"
        options = "--name", f"n{next(numbers)}", "--listen", "127.0.0.1:0", "--join", join, "--admin", "off"
        run = "run", f"{busy_wallets.__file__}:services", "--cluster", "loaded", "--storage", where, *options
        environ = environment() | {"PYTHONPATH": str(version)}
        nodes.append(await stack.enter_async_context(started(*run, environ=environ, cwd=version)))
        return await nodes[-1].wait_address()

    async def work_through_the_roll(address):
        async with connect(address, cluster="loaded") as mesh:
            load = Load(mesh)
            async with trio.open_nursery() as nursery:
                for work, names in (
                    (load.pay, PAYERS),
                    (load.transfer, "ab"),
                    (load.add_to_many, "c"),
                    (load.hold, "de"),
                ):
                    for name in names:
                        nursery.start_soon(load.repeat, work, name)
                await rolled.wait()
                load.is_stopped = True
            paid = sum(load.done[name] for name in PAYERS)
            while (received := await mesh.call(balance, "bank")) < paid:  # noqa: ASYNC110 - no event
                await trio.sleep(0.1)
            assert received == paid
            assert min(load.done.values()) > 10
        checked.set()

    rolled, checked = trio.Event(), trio.Event()
    with trio.fail_after(HANGS):
        async with trio.open_nursery() as beside, AsyncExitStack() as stack:
            for _ in range(3):
                address = await add_node(previous)
            beside.start_soon(work_through_the_roll, address)
            for step, version in enumerate([ROOT] * 3 + [previous] * 3):
                await add_node(version)
                leaving, crashes = nodes.pop(0), step == 3  # a node of today, while both releases run
                leaving.signal(signal.SIGKILL if crashes else signal.SIGTERM)
                assert await leaving.wait_ended() == (-signal.SIGKILL if crashes else 0), leaving.said
            rolled.set()
            await checked.wait()
