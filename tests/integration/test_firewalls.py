"""Real nodes serve all keys while nftables blocks the link between two of them."""

# ruff: noqa: F811 - the fixture

import json
import signal
from contextlib import AsyncExitStack

import pytest
import trio

from tests.compatibility.conftest import ROOT, extract
from tests.support.access.access_teams import SECRET, teams  # noqa: F401 - a fixture
from tests.support.suite.hanging import HANGS
from tests.support.suite.tiers import all_but_first
from tests.support.system.firewalls import open_machines, why_no_firewalls
from tests.support.system.processes import environment, started

pytestmark = pytest.mark.slow

RELEASE_0_9 = "0297ecff"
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
CALLING_APP = """
import contextlib, trio
from swimring import CallError, Request, Service

idle, callers, names = Service("idle"), Service("callers"), Service("names")

@names.on("name")
async def name(request: Request) -> str:
    return request.node.name

@callers.task
async def keep_calling(node):
    while True:
        with contextlib.suppress(CallError), trio.move_on_after(3):
            print("answered by", await node.call(name), flush=True)
        await trio.sleep(0.2)
"""


@pytest.mark.parametrize(
    ("verdict", "credentials", "release"),
    all_but_first(pytest.mark.release, [("drop", "secret", None), ("reject", "certificates", RELEASE_0_9)]),
)
async def test_all_keys_answer_the_doctor_names_the_link_and_a_drain_takes_its_usual_time(
    verdict, credentials, release, teams, tmp_path
):
    if (reason := why_no_firewalls()) is not None:
        pytest.skip(reason)
    (tmp_path / "app.py").write_text(APP)
    source_of_target = ROOT if release is None else extract(release, tmp_path / "release", "swimring")

    def command(machine, team, *arguments, source=ROOT):
        environ = {**environment(), "PYTHONPATH": str(source), "SWIMRING_SECRET": SECRET}
        if credentials == "certificates":
            files = ("cert", "key", "ca", "access")
            environ |= {f"SWIMRING_TLS_{file.upper()}": str(getattr(teams[team], file)) for file in files}
        return started(*arguments, "--join", f"{relay.host}:7979", prefix=machine.prefix, cwd=tmp_path, environ=environ)

    async def start(name, machine, team, source=ROOT):
        options = ["--cluster", "shop", "--name", name, "--listen", f"{machine.host}:7979", "--profile", "lan"]
        options += ["--drain-within", "3600"]  # so a drain that waits for the tunnel outlasts the test
        node = await stack.enter_async_context(command(machine, team, "run", f"app:{team}", *options, source=source))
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
            await start("b", target, "inventory", source_of_target)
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


async def test_a_node_without_tunnels_refuses_one_of_0_10_only_between_its_upgrade_and_its_rollback(tmp_path):
    if (reason := why_no_firewalls()) is not None:
        pytest.skip(reason)
    (tmp_path / "app.py").write_text(CALLING_APP)
    old = extract("41cf08f3", tmp_path / "release", "swimring")

    def command(machine, *arguments, source=old):
        environ = {**environment(), "PYTHONPATH": str(source), "SWIMRING_SECRET": SECRET}
        return started(*arguments, "--join", f"{relay.host}:7979", prefix=machine.prefix, cwd=tmp_path, environ=environ)

    def node(name, machine, service, *options, source=old):
        options += "--cluster", "shop", "--name", name, "--listen", f"{machine.host}:7979", "--profile", "lan"
        return command(machine, "run", f"app:{service}", *options, source=source)

    with trio.fail_after(HANGS), open_machines(3) as (dialler, target, relay):
        dialler.block(target, "reject")
        target.block(dialler, "reject")
        async with node("relay", relay, "idle"), node("dialler", dialler, "callers") as caller:
            for name, source, options in [("before", old, ()), ("new", ROOT, ("--tunnels", "0")), ("after", old, ())]:
                async with node(name, target, "names", *options, source=source) as called:
                    if options:
                        await called.wait_said("takes no tunnel")
                    else:
                        await caller.wait_said(f"answered by {name}")
                    called.signal(signal.SIGTERM)
                    assert await called.wait_ended() == 0, called.said
            assert "answered by new" not in caller.said
