"""A reminder that blocks the event loop stops three real processes, is parked, and runs when it is mended."""

import signal
from contextlib import AsyncExitStack

import trio

from tests.support.suite.hanging import HANGS
from tests.support.system.processes import started

PROGRAM = """
import os, time
from swimring import Reminder, Request, Service

app = Service("reports")
reports = app.own_keys(int, durable=True)

@app.on("plan", once=True)
async def plan(request: Request) -> None:
    await reports.of(request).remind("render", after=1)

@reports.on_reminder("render", once=False)
async def render(request: Request, reminder: Reminder) -> None:
    if not os.path.exists("mended"):
        time.sleep(3600)
    print("rendered in attempt", reminder.attempt, flush=True)
"""


async def take_blocked(nodes):
    """Remove and return the next node whose log names the reminder as what blocks it."""
    found = []

    async def watch(node):
        await node.wait_said("in render")
        found.append(node)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(watch, node)
    assert "has blocked the event loop" in found[0].said
    nodes.remove(found[0])
    return found[0]


async def test_a_stalled_reminder_spares_the_fourth_process(tmp_path):
    (tmp_path / "reports.py").write_text(PROGRAM)
    options = "run", "reports:app", "--listen", "127.0.0.1:0", "--admin", "off", "--storage", "keys.sqlite"
    nodes = []

    async def command(*arguments):
        async with started(*arguments, "--join", await nodes[0].wait_address(), cwd=tmp_path) as process:
            assert await process.wait_ended() == 0, process.said

    with trio.fail_after(HANGS):
        async with AsyncExitStack() as stack:
            unused = stack.enter_context(trio.socket.socket())  # as a seed, it keeps the first node from searching
            await unused.bind(("127.0.0.1", 0))
            for name in "abcd":
                join = "--join", await nodes[0].wait_address() if nodes else f"127.0.0.1:{unused.getsockname()[1]}"
                nodes.append(await stack.enter_async_context(started(*options, "--name", name, *join, cwd=tmp_path)))
                await nodes[-1].wait_address()
            await command("call", "reports", "plan", "--key", "poison")
            # The second attempt begins while the first process is only silent. The kills spare two further such waits.
            for node in await take_blocked(nodes), await take_blocked(nodes):
                node.signal(signal.SIGKILL)
            (await take_blocked(nodes)).signal(signal.SIGKILL)
            await nodes[0].wait_said("is parked")
            (tmp_path / "mended").touch()
            await command("state", "restart", "reports", "poison", "--parked")
            await nodes[0].wait_said("rendered in attempt 4")
