"""Fills a database with keys, and counts what each operation on them costs: round trips, and examined rows.

Of 100 keys, two have five records, ten have a reminder, one more has a due reminder, and five have expired.
"""

import hashlib
import itertools
import json
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple

import pytest
import trio

from swimring import Reminder, Request, Service, open_node
from swimring.ownership.durable import expiry_watermarks
from swimring.ownership.durable.row_content import read_stored
from swimring.ownership.expiry import clean_up
from swimring.ownership.queries import index_passes
from swimring.storage import PAGE_ROWS, Due, Existing, RecordEdit, Save, Span, open_storage
from swimring.storage.sqlite.storage import SqliteStorage
from tests.support.system.processes import swimring

DAY = 86_400
RECORDS = 5
KINDS = ["records"] * 2 + ["reminder"] * 10 + ["due"] + ["expired"] * 5 + ["plain"] * 82
DUE_IN = {"reminder": 10 * DAY, "due": 0}


@dataclass
class Account:
    plan: str = ""
    cents: int = 0


app = Service("accounts")
accounts = app.own_keys(Account, durable=True, find_by=["plan"], forget_after=30 * DAY)
payments = accounts.records("payments", int)


@app.on("create", once=False)
async def create(request: Request, kind: str) -> None:
    own = accounts.of(request)
    own.state.plan = kind
    if kind == "records":
        for cents in range(RECORDS):
            payments.of(request).append(cents)
    if kind in DUE_IN:
        await own.remind("bill", after=DUE_IN[kind])
    await own.checkpoint()


@app.on("pay", once=True)
async def pay(request: Request) -> None:
    accounts.of(request).state.cents += 1


@accounts.on_reminder("bill", once=False)
async def bill(request: Request, reminder: Reminder) -> None:
    raise AssertionError("the nodes are paused")


class Cost(NamedTuple):
    round_trips: int
    examined: int | None
    """Rows or documents; None where the database does not report them."""
    results: int


# ------------------------------------------------------------------------------------------------------ the databases


class Sqlite:
    """A round trip is a hand-off to the thread that has the file. `state copy` makes none."""

    def __init__(self, folder):
        self._folder = folder
        self._numbers = itertools.count()
        self._round_trips = 0

    def new_url(self):
        return str(self._folder / f"{next(self._numbers)}.sqlite")

    @asynccontextmanager
    async def counting(self):
        def counted(method):
            def send(*arguments):
                self._round_trips += 1
                return method(*arguments)

            return send

        with pytest.MonkeyPatch.context() as patch:
            for name in "_read", "_write":
                patch.setattr(SqliteStorage, name, counted(getattr(SqliteStorage, name)))
            yield

    async def totals(self, storage):
        return self._round_trips, None


class Postgres:
    """A relay counts each request that follows an answer. The server counts the rows that its scans read."""

    def __init__(self, server):
        self._server = server
        self._databases = []
        self._round_trips = 0
        self._port = None

    def new_url(self):
        self._databases.append(self._server.new_database())
        return f"postgresql://postgres@127.0.0.1:{self._port}/{self._databases[-1]}"

    @asynccontextmanager
    async def counting(self):
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        self._port = listener.socket.getsockname()[1]
        async with trio.open_nursery() as nursery:
            await nursery.start(trio.serve_listeners, self._relay, [listener])
            yield
            nursery.cancel_scope.cancel()

    async def _relay(self, client):
        last_sender = None

        async def copy(source, sink):
            nonlocal last_sender
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    self._round_trips += source is client and last_sender is not client
                    last_sender = source
                    await sink.send_all(data)
            both.cancel_scope.cancel()

        socket = self._server.folder / ".s.PGSQL.5432"
        async with await trio.open_unix_socket(socket) as server, trio.open_nursery() as both:
            both.start_soon(copy, client, server)
            both.start_soon(copy, server, client)

    async def totals(self, storage):
        # A session reports its counts when it ends, on request, or seconds later.
        round_trips = self._round_trips
        if storage is None:
            ended = "SELECT count(*) = 0 FROM pg_stat_activity WHERE datname = ANY(%s) AND usename = 'postgres'"
            await trio.to_thread.run_sync(self._server.wait_until, ended, [self._databases])
        else:
            for send in storage._primary.read, storage._primary.write:
                await send("SELECT pg_stat_force_next_flush() IS NULL", {})
        self._round_trips = round_trips
        read = """SELECT coalesce((SELECT sum(seq_tup_read) FROM pg_stat_user_tables)
            + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes), 0)::int8"""
        return round_trips, sum(self._server.execute(read, database=name)[0][0] for name in self._databases)


class Shards:
    """The round trips are those to the router, plus those from there to each of two shards."""

    def __init__(self, servers):
        self._servers = servers

    def new_url(self):
        return self._servers.url(self._servers.new_database())

    @asynccontextmanager
    async def counting(self):
        yield

    async def totals(self, storage):
        router, *shards = (self._servers.command(name, "serverStatus")["metrics"] for name in ("router", "a0", "b0"))
        commands = "find", "getMore", "killCursors", "aggregate", "bulkWrite", "findAndModify"
        round_trips = sum(one["commands"][name]["total"] for one in (router, *shards) for name in commands)
        return round_trips, sum(shard["queryExecutor"]["scannedObjects"] for shard in shards)


# ----------------------------------------------------------------------------------------------------- the operations


def key_of(number):
    return f"{number:07}"


def start(url):
    return open_node(app, storage=url, cluster="shop", listen="127.0.0.1:0", join=[], paused=True)


def durable_of(node):
    return node._wiring.ownership._durable


async def fill(url, keys, folder):
    """Store copies of the rows that a node has written, without the entries of their index."""
    async with start(folder / "samples.sqlite") as node:
        for kind in set(KINDS):
            await node.call(create, kind, kind)
        storage = durable_of(node).backend.client.storage
        samples = {row.key[1].decode(): row for row in (await storage.scan("accounts", Existing(), contents=True)).rows}
        sample_life = read_stored(samples["records"].content).mark.life
        records, _ = await storage.read_records("accounts", sample_life, Span(first=b"\0", end=b"\xff", limit=100))

    def save_of(number):
        kind = KINDS[number % len(KINDS)]
        key = key_of(number).encode()
        life = hashlib.blake2b(key, digest_size=len(sample_life)).digest()
        return Save(
            key=("accounts", key),
            fence=samples[kind].fence,
            sequence=samples[kind].sequence,
            content=samples[kind].content.replace(sample_life, life),
            age=100 * DAY if kind == "expired" else 0,
            due_in=DUE_IN.get(kind),
            records=[RecordEdit(life, one.place, one.value) for one in records if kind == "records"],
            may_insert=True,
        )

    async with open_storage(url, cluster="shop") as storage:
        await storage.prepare_records()
        for first in range(0, keys, 500):
            assert all(await storage.save([save_of(number) for number in range(keys)[first : first + 500]]))


async def state_command(*arguments):
    status, out, err = await swimring("state", *map(str, arguments))
    assert status == 0, err
    return out


class Operations:
    """Each method returns the number of its results."""

    def __init__(self, node, file):
        self._node = node
        self._file = file
        self._durable = durable_of(node)
        self._join = "--join", node.me.address, "--within", 120
        self._closed_keys = map(key_of, itertools.count(KINDS.index("plain")))
        self.storage = self._durable.backend.client.storage

    async def wait_for_pass(self):
        (passes,) = self._durable.passes.values()
        while not self._durable.backend.client.passes:
            await passes.wait_changed(passes.changes)

    async def call(self):
        await self._node.call(pay, next(self._closed_keys))
        return 1

    async def page(self):
        keys, _, _ = await self._durable.list_keys("accounts", after=key_of(99).encode(), prefix=b"")
        return len(keys)

    async def find(self):
        return len((await self._node.find(accounts, {"plan": "plain"}, limit=100)).states)

    async def due(self):
        due = Due(within=30, in_any_order=True)
        pages = [await self.storage.scan("accounts", due, limit=PAGE_ROWS)]
        while pages[-1].after is not None:
            pages.append(await self.storage.scan("accounts", due, after=pages[-1].after))
        return sum(len(page.rows) for page in pages)

    async def list(self):
        return len((await state_command("list", "accounts", *self._join)).splitlines())

    async def export(self):
        self._file.write_text(text := await state_command("export", "accounts", *self._join))
        lines = [json.loads(line) for line in text.splitlines()]
        return lines[-1]["exported"] + sum(len(one["records"]) for one in lines if isinstance(one.get("records"), list))

    async def purge(self):
        await self._durable.clean_up._purge_rows("accounts")
        return self._durable.clean_up.purged_rows

    async def load(self):
        return json.loads(await state_command("import", self._file, "--json", *self._join))["imported"]


async def copy(source, target):
    return sum(json.loads(await state_command("copy", source, target, "--json")).values())


async def measure(database, keys, folder, report):
    """Call ``report`` with the name and the `Cost` of each operation. ``keys`` is a multiple of 100."""
    existing = keys - keys // 100 * KINDS.count("expired")
    documents = existing + keys // 100 * KINDS.count("records") * RECORDS

    async def count(name, operation, results, storage=None, *, attempts=1):
        """Work in the background adds to a short operation, so the best of several attempts counts."""
        costs = []
        for _ in range(attempts):
            before = await database.totals(storage)
            assert await operation() == results, name
            round_trips, examined = await database.totals(storage)
            costs.append(Cost(round_trips - before[0], examined and examined - before[1], results))
        report(name, min(costs))

    async def start_and_stop():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(index_passes.IndexPasses, "run", lambda _: trio.Event().wait())  # "backfill" counts that
            async with start(url):
                return 1

    async def backfill():
        async with start(url) as node:
            await Operations(node, file).wait_for_pass()
        return keys

    file = folder / "export.jsonl"
    backup = folder / "backup.sqlite"
    with pytest.MonkeyPatch.context() as patch:
        # Periodic work would be counted for the operation that happens to run.
        patch.setattr(index_passes, "GOSSIP_WITHIN", DAY)
        patch.setattr(clean_up, "PURGE_INTERVAL", 60 * DAY)
        patch.setattr(expiry_watermarks, "RECEIPT_LASTS", 0)  # or the rows of a first `forget_after` would stay
        async with database.counting():
            await fill(url := database.new_url(), keys, folder)
            await count("start", start_and_stop, 1, attempts=3)
            await count("backfill", backfill, keys)
            async with start(url) as node:
                on = Operations(node, file)
                await on.wait_for_pass()
                await count("call", on.call, 1, on.storage, attempts=3)
                await count("page", on.page, PAGE_ROWS * existing // keys, on.storage, attempts=3)
                await count("find", on.find, 100, on.storage, attempts=3)
                await count("due", on.due, keys // 100, on.storage, attempts=3)
                await count("list", on.list, existing, on.storage)
                await count("export", on.export, documents, on.storage)
                await count("purge", on.purge, keys - existing, on.storage)
            await count("copy from", lambda: copy(url, backup), documents)
            await count("copy into", lambda: copy(backup, database.new_url()), documents)
            async with start(database.new_url()) as node:
                on = Operations(node, file)
                await count("import", on.load, existing, on.storage)
