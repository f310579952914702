"""Real nodes serve all keys while nftables blocks the link between two of them."""

# ruff: noqa: F811 - the fixture

import json
import signal
from contextlib import AsyncExitStack

import pytest
import trio

from tests.support.access.access_teams import SECRET, teams  # noqa: F401 - a fixture
from tests.support.suite.hanging import HANGS
from tests.support.suite.tiers import all_but_first
from tests.support.system.firewalls import open_machines, why_no_firewalls
from tests.support.system.processes import environment, started

pytestmark = pytest.mark.slow

TICK = 0.1
APP = """
import trio
from swimring import Request, Service

inventory, orders = Service("inventory"), Service("orders")
stock = inventory.own_keys(int, replicas=1)

@inventory.on("put", once=True)
async def put(request: Request, data: bytes) -> int:
    stock.of(request).state += 1
    return stock.of(request).state

@orders.on("place")
async def place(request: Request, keys: int) -> list[int]:
    return [await request.node.call(put, f"k{number}", bytes(100_000)) for number in range(keys)]
"""


@pytest.mark.parametrize(
    ("verdict", "credentials"),
    all_but_first(pytest.mark.release, [("drop", "secret"), ("reject", "certificates")]),
)
async def test_all_keys_answer_the_doctor_names_the_link_and_a_drain_takes_its_usual_time(
    verdict, credentials, teams, tmp_path
):
    if (reason := why_no_firewalls()) is not None:
        pytest.skip(reason)
    (tmp_path / "app.py").write_text(APP)

    def command(machine, team, *arguments):
        environ = {**environment(), "SWIMRING_SECRET": SECRET}
        if credentials == "certificates":
            files = ("cert", "key", "ca", "access")
            environ |= {f"SWIMRING_TLS_{file.upper()}": str(getattr(teams[team], file)) for file in files}
        return started(*arguments, "--join", f"{relay.host}:7979", prefix=machine.prefix, cwd=tmp_path, environ=environ)

    async def start(name, machine, team):
        options = ["--cluster", "shop", "--name", name, "--listen", f"{machine.host}:7979", "--profile", "lan"]
        options += ["--drain-within", "3600"]  # so a drain that waits for the tunnel outlasts the test
        node = await stack.enter_async_context(command(machine, team, "run", f"app:{team}", *options))
        await node.wait_address()
        return node

    async def ask(*arguments, status=0):
        async with command(relay, "ops", *arguments) as asked:
            assert await asked.wait_ended() == status, asked.said
            return json.loads(asked.said)

    async def place(keys):
        return await ask("call", "orders", "place", f"keys={keys}", "--key", "k", "--within", str(HANGS))

    async def seconds_to_drain(node):
        began = trio.current_time()
        node.signal(signal.SIGTERM)
        assert await node.wait_ended() == 0, node.said
        return trio.current_time() - began

    async def seconds_to_drain_without_stalls(node):
        """Count the ticks of this process. A stall of the machine is one tick, and a wait of the node is many."""
        node.signal(signal.SIGTERM)
        ticks = 0
        while node.process.returncode is None:
            await trio.sleep(TICK)
            ticks += 1
        assert await node.wait_ended() == 0, node.said
        return ticks * TICK

    with trio.fail_after(HANGS), open_machines(3) as (dialler, target, relay):
        async with AsyncExitStack() as stack:
            c = await start("c", relay, "orders")
            a = await start("a", dialler, "inventory")
            await start("b", target, "inventory")
            await c.wait_said("b alive")
            assert await place(20) == [1] * 20
            usual = await seconds_to_drain(a)
            a = await start("a", dialler, "inventory")
            await a.wait_said("b alive")
            assert await place(20) == [2] * 20

            dialler.block(target, verdict)
            target.block(dialler, verdict)
            assert await place(40) == [3] * 20 + [1] * 20
            detours = set()
            while not detours:  # the doctor leaves out the report of a node that answers late
                findings = await ask("doctor", "--json", status=1)
                detours = {each["subject"] for each in findings if each["found"] == "their calls pass through c"}
            assert detours in ({"a to b"}, {"b to a"})

            # A busy machine can double either time. One wait for a dial or for silence would add 5 s or 15 s.
            assert await seconds_to_drain_without_stalls(a) < 3 * usual
            assert await place(40) == [4] * 20 + [2] * 20
            assert " dead" not in c.said
