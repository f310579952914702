"""No cent is lost or doubled when the attempts of a transfer run in different processes, programs and releases.

A simulation has one process, and so one hash seed and one release.
"""

import signal
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from swimring.client import connect
from tests.compatibility.conftest import ROOT
from tests.support.releases import overflowing_senders as senders
from tests.support.releases import stalled_transfers as program
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment, started

pytestmark = pytest.mark.slow


class Bank:
    """Nodes on one SQLite file, each with another hash seed, and the transfers that were begun there."""

    def __init__(self, stack, folder):
        self._stack, self._folder = stack, folder
        self.nodes, self.names = [], []

    @property
    def running(self):
        return [node for node in self.nodes if node.process.returncode is None]

    async def start(self, version, *switches, program=program):
        name, join = f"n{len(self.nodes)}", await self.running[0].wait_address() if self.running else "127.0.0.1:1"
        environ = environment() | dict.fromkeys(switches, "1") | {"GATE": str(self._folder / "gate")}
        environ |= {"PYTHONPATH": str(version), "PYTHONHASHSEED": str(len(self.nodes) + 1)}
        options = ("--name", name, "--listen", "127.0.0.1:0", "--join", join, "--admin", "off")
        command = ("run", f"{program.__file__}:app", *options, "--storage", str(self._folder / "bank.sqlite"))
        self.nodes.append(
            node := await self._stack.enter_async_context(started(*command, environ=environ, cwd=version))
        )
        await node.wait_address()
        return node

    async def begin_transfers(self):
        """Begin two transfers in each way, and wait until all that were ever begun have debited on a running node."""
        async with connect(await self.running[-1].wait_address(), cluster="wallets") as mesh:
            for way in program.WAYS * 2:
                self.names.append(name := f"{way} {len(self.names)}")
                await (mesh.call(program.order, name) if way == "reminder" else program.transfer.start(mesh, name, way))
        await self.wait_debited()

    async def wait_debited(self):
        for name in self.names:
            while not any(f"debited {name}." in node.said for node in self.running):  # noqa: ASYNC110 - several outputs
                await trio.sleep(0.05)

    async def finish(self):
        """Let the transfers go on; return the balances of their payers and payees."""
        (self._folder / "gate").touch()
        found = {}
        async with connect(await self.running[-1].wait_address(), cluster="wallets") as mesh:
            for name in self.names:
                while not (credited := await mesh.call(program.balance, f"payee of {name}")):  # noqa: ASYNC110 - no event
                    await trio.sleep(0.1)
                found[name] = await mesh.call(program.balance, f"payer of {name}"), credited
        return found


@asynccontextmanager
async def open_bank(folder):
    with trio.fail_after(2 * HANGS):
        async with AsyncExitStack() as stack:
            yield Bank(stack, folder)


async def kill(node):
    node.signal(signal.SIGKILL)
    await node.wait_ended()


async def test_a_payment_with_a_set_counts_once_through_kills_and_a_deploy_that_adds_a_field(tmp_path):
    async with open_bank(tmp_path) as bank:
        first = await bank.start(ROOT, "SEATS")
        await bank.begin_transfers()
        second = await bank.start(ROOT, "SEATS")
        await kill(first)
        await bank.begin_transfers()
        await bank.start(ROOT, "SEATS", "NOTE")
        await kill(second)
        assert await bank.finish() == dict.fromkeys(bank.names, (-100, 100))


async def test_a_roll_from_the_previous_release_and_back_loses_and_doubles_nothing(previous, tmp_path):
    async with open_bank(tmp_path) as bank:
        old = await bank.start(previous)
        await bank.begin_transfers()
        new = await bank.start(ROOT)
        await bank.begin_transfers()
        await kill(old)
        await bank.begin_transfers()
        await bank.start(previous)
        await bank.begin_transfers()
        await kill(new)
        assert await bank.finish() == dict.fromkeys(bank.names, (-100, 100))


async def test_an_overflow_arrives_whole_after_a_roll_and_a_rollback(previous, tmp_path):
    async def stop(node):
        node.signal(signal.SIGTERM)
        assert await node.wait_ended() == 0, node.said

    async with open_bank(tmp_path) as bank:
        old = await bank.start(previous, program=senders)
        async with connect(await old.wait_address(), cluster="wallets") as mesh:
            await mesh.call(senders.send, "ada", 0, 12)
        new = await bank.start(ROOT, program=senders)
        await stop(old)
        async with connect(await new.wait_address(), cluster="wallets") as mesh:
            await mesh.call(senders.send, "ada", 12, 12)
        old = await bank.start(previous, program=senders)
        await stop(new)
        (tmp_path / "gate").touch()
        async with connect(await old.wait_address(), cluster="wallets") as mesh:
            assert await senders.wait_received(mesh, "ada", 24) == [*range(24)]


async def test_sent_calls_count_once_in_a_mixed_cluster_and_after_a_crash_that_rolls_it_back(previous, tmp_path):
    (tmp_path / "gate").touch()
    async with open_bank(tmp_path) as bank:
        old = await bank.start(previous, program=senders)
        new = await bank.start(ROOT, program=senders)
        async with connect(await old.wait_address(), cluster="wallets") as mesh:
            await mesh.wait_ring("wallets", nodes=2)
            pairs = {
                tuple(mesh.lookup(key, service="wallets").name for key in (sender, f"wall of {sender}")): sender
                for sender in map(str, range(100))
            }
            for sender in pairs["n0", "n1"], pairs["n1", "n0"]:
                await mesh.call(senders.send, sender, 0, 40, 1)
                assert await senders.wait_received(mesh, sender, 40) == [*range(40)]
            # The crash cuts a batch off whose answers are only in receipts. The previous release has to find them.
            await mesh.call(senders.send, sender := pairs["n1", "n1"], 0, 400, 1)
            await senders.wait_received(mesh, sender, 60)
            await kill(new)
            await senders.wait_received(mesh, sender, 400)
            await mesh.call(senders.send, sender, 400, 1, 1)
            assert await senders.wait_received(mesh, sender, 401) == [*range(401)]
