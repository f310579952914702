"""Takes the pictures of the dashboard in docs/images, from real nodes of the examples. It needs an idle machine."""

import importlib
import random
import secrets
import sys
import tempfile
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import trio

from examples import counter
from examples.shop import services as shop
from swimring.client import connect
from swimring.tracing import Trace, use_trace
from tests.support.system.processes import running
from tests.support.web.webdriver import open_browser

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples"
TEAMS = ("inventory", "orders", "search")
AREA = """
const [first, last] = [...arguments].map((selector) => document.querySelector(selector).getBoundingClientRect());
const y = Math.max(0, first.top - 10);
return { x: 0, y, width: innerWidth, height: last.bottom + 10 - y };
"""


@asynccontextmanager
async def open_cluster(targets):
    """Run a node for each name, and yield a client and the URL of one dashboard."""
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        join = "127.0.0.1:1"
        for name, target in targets.items():
            options = "--cluster", "town", "--name", name, "--join", join, "--admin", "127.0.0.1:0"
            node = await stack.enter_async_context(running(target, *options, cwd=folder))
            join = await node.wait_address()
        url = (await node.wait_said("can be watched at")).split()[-1]
        yield await stack.enter_async_context(connect(join)), url


async def keep_calling(rate, call):
    dice = random.Random(rate)
    async with trio.open_nursery() as calls:
        while True:
            calls.start_soon(call, f"customer-{dice.randrange(200)}")
            await trio.sleep(dice.expovariate(rate))


async def take(name, url, calls, *, seconds, width, area):
    """Make ``calls`` at their rates, and after ``seconds`` save the page between the two elements of ``area``."""
    async with open_browser() as browser, trio.open_nursery() as callers:
        await browser.show(width=width, motion="reduce")
        await browser.go(url)
        for rate, call in calls.items():
            callers.start_soon(keep_calling, rate, call)
        await trio.sleep(seconds)
        picture = await browser.picture(await browser.run(AREA, *area))
        assert await browser.complaints() == []
        await trio.Path(ROOT, "docs", "images", name).write_bytes(picture)
        callers.cancel_scope.cancel()


async def take_overview():
    names = "amber", "birch", "cedar", "dune"
    async with open_cluster(dict.fromkeys(names, f"{EXAMPLES / 'counter.py'}:app")) as (mesh, url):
        await mesh.wait_ring("counter", nodes=len(names))
        calls = {
            40: lambda key: mesh.call(counter.read, key),
            12: lambda key: mesh.call(counter.add, key),
        }
        await take("dashboard.png", url, calls, seconds=70, width=1200, area=("body", "#members-card"))


async def take_graph():
    sys.path += [str(EXAMPLES / "mesh" / team / part) for team in TEAMS for part in ("", "api")]  # for the nodes too
    inventory, orders, search = (importlib.import_module(f"{team}_api") for team in TEAMS)
    async with open_cluster({team: f"{team}:app" for team in TEAMS}) as (mesh, url):
        for team in TEAMS:
            await mesh.wait_ring(team, nodes=1)
        await mesh.call(inventory.add, "green tea", 10_000)
        calls = {
            10: lambda _: mesh.call(search.find, None, "tea"),
            3: lambda key: mesh.call(orders.place, key, "green tea", 1),
        }
        # After a minute, the call that has filled the stock has left the graph.
        await take("call-graph.png", url, calls, seconds=65, width=960, area=("#graph-card", "#graph-card"))


async def take_slow_call():
    async with open_cluster({"amber": "tests.support.monitoring.troubled_shop:services"}) as (mesh, url):
        await mesh.call(shop.create, "concert", cents=2_000, rows=6, columns=10)

        async def call(cmd):
            with use_trace(Trace.read(f"00-{secrets.token_hex(16)}-{secrets.token_hex(8)}-01")):
                await mesh.request({"ns": "events", "cmd": cmd, "key": "concert"})

        async with trio.open_nursery() as callers:
            for _ in range(8):
                callers.start_soon(call, "reprice")
        url += "#/handler?service=events&handler=reprice"
        await take("slow-call.png", url, {}, seconds=5, width=1200, area=("body", "#slowest"))


if __name__ == "__main__":
    trio.run(take_overview)
    trio.run(take_graph)
    trio.run(take_slow_call)
