"""A node of today whose clock was set back, beside a node of release 0.9."""

import signal
from contextlib import AsyncExitStack

import pytest
import trio

from swimring import Request, Service, open_node
from swimring.client import connect
from swimring.net import SystemHost
from swimring.node.node import wiring_of
from swimring.ownership.fencing import CLOCK_SHIFT
from tests.compatibility.conftest import extract
from tests.compatibility.test_rolling_upgrade import start
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port

pytestmark = pytest.mark.release

HOUR_MS = 3_600_000
PATIENT = "--profile", "wan"
"""A busy machine gets no node declared dead. Both sides would then count on their own."""
app = Service("counter")
counters = app.own_keys(int, replicas=2)


@app.on("add", once=True)
async def add(request: Request, by: int = 1) -> int:
    counters.of(request).state += by
    return counters.of(request).state


class HourAhead(SystemHost):
    def wall_ms(self) -> int:
        return super().wall_ms() + HOUR_MS


async def test_a_seed_outbids_the_generation_that_0_9_remembers_and_its_fences_pass_through_a_roll(tmp_path):
    release = extract("0297ecff", tmp_path, "swimring")
    seed = f"127.0.0.1:{free_port()}"
    settings = {"cluster": "rolled", "name": "seed", "listen": seed, "join": [seed], "profile": "wan"}
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(2 * HANGS))
        old = await start(stack, release, "old", seed, options=PATIENT)
        async with open_node(app, host=HourAhead(), **settings) as ahead:
            await ahead.wait_ring(app, nodes=2)
            assert [await ahead.call(add, key) for key in range(8)] == [1] * 8
            before = ahead.me.generation

        node = await stack.enter_async_context(open_node(app, **settings))
        bound = before << CLOCK_SHIFT
        wiring_of(node).ownership.store.raise_forgotten(bound)  # so it offers that to a node which lacks the command
        await node.wait_ring(app, nodes=2)
        assert node.me.generation == before + 1
        assert [await node.call(add, key) for key in range(8)] == [2] * 8

        new = await stack.enter_async_context(open_node(app, **settings | {"name": "new", "listen": "127.0.0.1:0"}))
        await new.wait_ring(app, nodes=3)
        old.signal(signal.SIGTERM)
        assert await old.wait_ended() == 0, old.said
        assert '"level": "error"' not in old.said
        assert [await new.call(add, key) for key in range(8)] == [3] * 8
        assert wiring_of(new).ownership.store.forgotten >= bound


async def test_a_node_of_0_9_takes_the_place_of_a_seed_that_has_outbid_its_earlier_life(tmp_path):
    release = extract("0297ecff", tmp_path, "swimring")
    seed = f"127.0.0.1:{free_port()}"
    settings = {"cluster": "rolled", "name": "seed", "listen": seed, "join": [seed], "profile": "wan"}
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(2 * HANGS))
        old = await start(stack, release, "old", seed, options=PATIENT)
        for host, total in (HourAhead(), 1), (SystemHost(), 2):
            async with open_node(app, host=host, **settings) as node:
                wiring_of(node).ownership.store.raise_forgotten(HourAhead().wall_ms() << CLOCK_SHIFT)
                await node.wait_ring(app, nodes=2)
                assert [await node.call(add, key) for key in range(8)] == [total] * 8

        back = await start(stack, release, "seed", await old.wait_address(), options=PATIENT)
        mesh = await stack.enter_async_context(connect(await back.wait_address(), cluster="rolled"))
        await mesh.wait_ring("counter", nodes=2)
        assert [await mesh.call(add, key) for key in range(8)] == [3] * 8
        assert '"level": "error"' not in old.said
