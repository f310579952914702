"""The cost of draining a backlog: ``nox -s bench -- webhooks.backlogs``, three minutes.

One node in this process, with PostgreSQL. A backlog of items of 500 bytes is stored while its receiver is held up. The
figures are this process's processor time for an item from then until the last has arrived, and the growth of its
resident memory since before the backlog. The peer takes the rows of one table with ``SKIP LOCKED``.
"""

import asyncio
import logging
import os
from time import process_time

import trio

from benchmarks.state.many_keys import resident_bytes
from swimring import DueBatch, Request, Service, open_node
from tests.support.databases.postgres_server import run_postgres

from . import peer

BODY = bytes(500)
AT_ONCE = 500
RECORDS = 10_000
HUNDRED = """
DELETE FROM deliveries WHERE id IN (
    SELECT id FROM deliveries WHERE endpoint = 'one' AND outcome IS NULL ORDER BY id LIMIT 100 FOR UPDATE SKIP LOCKED
) RETURNING body
"""

app = Service("backlogs")
keys = app.own_keys(int, durable=True, sends=True)
items = keys.records("items", bytes, keep=0)


class Backlog:
    """The backlog that is being measured."""

    def __init__(self, size):
        self.left, self.may_drain, self.drained = size, trio.Event(), trio.Event()

    async def take(self, count):
        await self.may_drain.wait()
        self.left -= count
        if not self.left:
            self.drained.set()


backlogs = []


@app.on("send", once=True, cancellable=True)
async def send(request: Request) -> None:
    for _ in range(AT_ONCE):
        await keys.of(request).send(receive, f"{request.key_text}/receiver", BODY)


@app.on("receive", once=True, cancellable=True)
async def receive(request: Request, body: bytes) -> None:
    await backlogs[-1].take(1)
    keys.of(request).state += len(body)


@app.on("append", once=True)
async def append(request: Request) -> None:
    for _ in range(AT_ONCE):
        items.of(request).append(BODY)


@items.consume(batch=True)
async def consume(_request: Request, batch: DueBatch[bytes]) -> None:
    await backlogs[-1].take(len(batch))


SIZES = [(send, 1_000), (send, 1_000), (send, 20_000), (append, 1_000), (append, RECORDS), (append, 100_000)]


def report(name, seconds, size, grown=None):
    memory = "" if grown is None else f"{grown / 2**20:.1f}"
    print(f"| {name} | {size:,} | {seconds / size * 1e6:.0f} | {memory} |", flush=True)  # noqa: T201


async def drain_keys(url):
    async with open_node(app, listen="127.0.0.1:0", expect=1, storage=url) as node:
        for number, (fill, size) in enumerate(SIZES):
            backlogs.append(backlog := Backlog(size))
            memory = resident_bytes(os.getpid())
            for _ in range(size // AT_ONCE):
                await node.call(fill, f"key {number}")
            began = process_time()
            backlog.may_drain.set()
            await backlog.drained.wait()
            if number:  # the first warms up
                name = "sent calls" if fill is send else "records, `batch=True`"
                report(name, process_time() - began, size, resident_bytes(os.getpid()) - memory)


async def drain_table(url):
    async def deliver(_row):
        return "done"

    async def take_hundred():
        async with pool.acquire() as connection, connection.transaction():
            return await connection.fetch(HUNDRED)

    pool = await peer.open_pool(url)
    await pool.execute(peer.TABLE)
    for name, take in ("one by one", lambda: peer.take_one(pool, "one", deliver)), ("100 at a time", take_hundred):
        fill = "INSERT INTO deliveries (endpoint, body) SELECT 'one', $1 FROM generate_series(1, $2)"
        await pool.execute(fill, BODY, RECORDS)
        began = process_time()
        while await take():
            pass
        report(f"peer, {name}", process_time() - began, RECORDS)
    await pool.close()


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    print("| backlog | items | µs for each | MiB more memory |\n|---|---:|---:|---:|")  # noqa: T201
    with run_postgres(syncs=False) as postgres:
        trio.run(drain_keys, postgres.url(postgres.new_database()))
        asyncio.run(drain_table(postgres.url(postgres.new_database())))
