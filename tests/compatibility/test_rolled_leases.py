"""A lock keeps its one holder while its owner is rolled from release 0.9 to a longer lease, and back."""

import signal
from contextlib import AsyncExitStack

import pytest
import trio

from swimring import open_node
from swimring.client import connect
from swimring.recipes import Locks
from tests.compatibility.conftest import ROOT, extract
from tests.compatibility.test_rolling_upgrade import start
from tests.support.suite.hanging import HANGS

pytestmark = pytest.mark.release

PROGRAM = """
from swimring import Request
from swimring.recipes import Locks

app = Locks("locks", lease={lease}, durable=True)


@app.on("visit")
async def visit(request: Request) -> list[str]:
    async with app.hold(request.node, "printer"):
        return [holder.name for holder in await app.holders(request.node, "printer")]
"""
SHORT, LONG = 12, 180
"""Seconds of a lease. A holder loses its lock if the machine stalls for two thirds of that."""


async def test_a_lock_stays_with_its_holder_in_a_roll_and_in_a_rollback(tmp_path):
    release = extract("0297ecff", tmp_path / "release", "swimring")
    locks = Locks("locks", lease=SHORT, durable=True)
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(2 * HANGS))

        async def serve(version, name, lease, join):
            (program := tmp_path / f"{name}.py").write_text(PROGRAM.format(lease=lease))
            return await start(stack, version, name, join, program=program, storage=tmp_path / "locks.sqlite")

        async def stop(node):
            node.signal(signal.SIGTERM)
            assert await node.wait_ended() == 0, node.said

        async def hold(name):
            """Hold the lock until the end of the test; return its holder."""
            await stack.enter_async_context(locks.hold(mesh, name))
            return await locks.holder(mesh, name)

        old = await serve(release, "old", SHORT, "127.0.0.1:1")
        mesh = await stack.enter_async_context(connect(await old.wait_address(), cluster="rolled"))
        granted = [await hold("granted by 0.9")]
        new = await serve(ROOT, "new", LONG, await old.wait_address())
        await stop(old)
        granted.append(await hold("granted today"))
        assert [holder.lease for holder in granted] == [0, LONG]

        # A holder of 0.9 reads a grant that has a lease: its node is cordoned, so it owns no lock.
        back = await serve(release, "back", SHORT, await new.wait_address())
        async with open_node(cluster="rolled", listen="127.0.0.1:0", join=[await back.wait_address()]) as operator:
            await operator.peer("back").request({"ns": "swimring", "cmd": "cordon"})
            assert await operator.peer("back").request({"ns": "locks", "cmd": "visit"}) == ["back"]
            await operator.peer("back").request({"ns": "swimring", "cmd": "uncordon"})
        await mesh.wait_ring("locks", nodes=2)

        await stop(new)
        await trio.sleep(SHORT + 1)  # the owner of 0.9 would end the lease of a holder that renews more slowly
        assert [await locks.holder(mesh, name) for name in ("granted by 0.9", "granted today")] == granted
