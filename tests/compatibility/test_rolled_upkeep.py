"""Tombstones, marks of unwell services and watermarks, in a roll from release 0.10 and in the rollback."""

import signal
import sqlite3
from contextlib import AsyncExitStack, closing

import pytest
import trio

from swimring.client import connect
from swimring.codec import decode
from swimring.storage import Existing, Save, open_storage
from tests.compatibility.test_rolling_upgrade import ROOT, start
from tests.support.suite.hanging import HANGS

pytestmark = pytest.mark.parametrize("each_release", ["41cf08f3"], indirect=True)

DAY = 86_400
PROGRAM = """
from swimring import NodeView, Request, Service
from swimring.ownership.expiry import clean_up, tombstone_collector

tombstone_collector.INTERVAL = 2.0
clean_up.SWEEP_INTERVAL = 0.5
clean_up.PURGE_INTERVAL = {purge_interval}
shop = Service("shop")
carts = shop.own_keys(int, idle=1, {options})
app = [shop, *(Service(f"service{{number:03}}") for number in range({checked}))]


async def is_well(node: NodeView) -> bool:
    return node.name != "new"


for service in app[1:]:
    service.own_keys(int, durable=True)
    service.health_check(every=1)(is_well)


@shop.on("add", once=True)
async def add(request: Request) -> int:
    carts.of(request).state += 1
    return carts.of(request).state


@shop.on("pay", once=True)
async def pay(request: Request) -> None:
    await carts.of(request).delete()


@shop.on("report", idempotent=True)
async def report(request: Request) -> tuple[str, int, dict[str, int]]:
    node = request.node
    offered = {{one.name: len(one.metadata.services) for one in node.members if one.status.active}}
    return node.name, node.ownership_statistics().deleted, offered
"""


class Site:
    def __init__(self, stack, folder):
        self._stack = stack
        self._folder = folder
        self._nodes = {}
        self.storage = folder / "shop.sqlite"

    async def start(self, version, name, options, *, checked=0, purge_interval=DAY):
        program = self._folder / f"shop_{name}.py"
        program.write_text(PROGRAM.format(options=options, checked=checked, purge_interval=purge_interval))
        seed = await self._address() if self._nodes else "127.0.0.1:1"
        self._nodes[name] = await start(self._stack, version, name, seed, program=program, storage=self.storage)

    async def stop(self, name):
        node = self._nodes.pop(name)
        node.signal(signal.SIGTERM)
        assert await node.wait_ended() == 0, node.said

    async def _address(self):
        return await next(iter(self._nodes.values())).wait_address()

    async def call(self, cmd, *keys):
        async with connect(await self._address(), cluster="rolled") as mesh:
            return [await mesh.request({"ns": "shop", "cmd": cmd, "key": key}, once=cmd != "report") for key in keys]

    async def wait_settled(self, **offered):
        """Wait until no node has a tombstone, and each sees so many services on each member."""
        wanted = dict.fromkeys(offered, (0, offered))
        while True:
            reports = await self.call("report", *"qrstuvwxyz")
            if {name: (deleted, seen) for name, deleted, seen in reports} == wanted:
                return
            await trio.sleep(1)


async def test_tombstones_are_forgotten_and_a_sick_node_withdraws_twenty_durable_services(each_release, tmp_path):
    async def join_after_deletions(version, name):
        assert await site.call("add", *"abcdef") == [1] * 6
        await site.start(version, name, "replicas=1", checked=20)
        await site.call("pay", *"abcdef")

    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        site = Site(stack, tmp_path)
        await site.start(each_release, "old", "replicas=1", checked=20)
        await join_after_deletions(ROOT, "new")
        await site.wait_settled(old=21, new=1)
        await site.stop("old")
        await site.wait_settled(new=21)
        await join_after_deletions(each_release, "back")
        await site.wait_settled(back=21, new=1)
        await site.stop("new")
        assert await site.call("add", *"abcdef") == [1] * 6


async def wait_rows(storage, service, are_right):
    while True:
        rows = (await storage.scan(service, Existing(), contents=True)).rows
        if are_right(rows):
            return rows
        await trio.sleep(0.5)


async def test_the_keys_that_a_mistyped_lifetime_has_ended_return_after_a_rollback(each_release, tmp_path):
    async def copy_row(key, *, idle):
        save = Save(key=("shop", key), fence=row.fence, sequence=1, content=row.content, age=idle, may_insert=True)
        assert await storage.save([save]) == [True]

    def has_watermark(items):
        return lambda rows: any(row.key[1].startswith(b"expired") and len(decode(row.content)) == items for row in rows)

    right = f"durable=True, forget_after={90 * DAY}"
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        site = Site(stack, tmp_path)
        await site.start(each_release, "old", right, purge_interval=1)
        await site.call("add", "model")
        storage = await stack.enter_async_context(open_storage(site.storage, cluster="rolled"))
        [row] = await wait_rows(storage, "shop", bool)
        for key in b"ada", b"bob":
            await copy_row(key, idle=20 * DAY)
        await wait_rows(storage, "", has_watermark(1))

        await site.start(ROOT, "new", "durable=True, forget_after=90", purge_interval=1)
        await site.stop("old")
        await wait_rows(storage, "", has_watermark(3))
        await copy_row(b"long gone", idle=200 * DAY)
        rows = await wait_rows(storage, "shop", lambda rows: all(row.key[1] != b"long gone" for row in rows))
        assert [row.key[1] for row in rows] == [b"ada", b"bob", b"model"]

        await site.start(each_release, "back", right)
        await site.stop("new")
        assert await site.call("add", "bob") == [1], "the release reads the longer watermark"
        with closing(sqlite3.connect(site.storage)) as database, database:
            database.execute("DELETE FROM swimring_states WHERE service = ''")
        await site.stop("back")
        await site.start(each_release, "restarted", right, purge_interval=1)
        assert await site.call("add", "ada") == [2]
