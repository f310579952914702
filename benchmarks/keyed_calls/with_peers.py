"""The same calls with other systems. Each yields its ``read`` and ``write``, and the process id of its server."""

import asyncio
import subprocess
import tempfile
from contextlib import AsyncExitStack, asynccontextmanager

import psycopg

from .rounds import TIME_LIMIT
from .states import STATES, count_of, incremented

CONNECTIONS = 10


@asynccontextmanager
async def open_psycopg(url, server):
    """A write is SELECT FOR UPDATE and an upsert in one transaction; a read is one SELECT."""
    select = "SELECT state FROM states WHERE key = %s"
    upsert = "INSERT INTO states VALUES (%s, %s) ON CONFLICT (key) DO UPDATE SET state = excluded.state"

    async def read(state, key):
        connection = await pool.get()
        (text,) = await (await connection.execute(select, [key])).fetchone()
        pool.put_nowait(connection)
        return count_of(STATES[state].load(text))

    async def write(state, key):
        connection = await pool.get()
        async with connection.transaction():
            row = await (await connection.execute(f"{select} FOR UPDATE", [key])).fetchone()
            value = incremented(STATES[state].load(row and row[0]))
            await connection.execute(upsert, [key, STATES[state].dump(value).decode()])
        pool.put_nowait(connection)
        return count_of(value)

    pool = asyncio.LifoQueue()
    async with AsyncExitStack() as stack:
        for _ in range(CONNECTIONS):
            opened = await stack.enter_async_context(await psycopg.AsyncConnection.connect(url, autocommit=True))
            pool.put_nowait(opened)
        await opened.execute("CREATE TABLE states (key text PRIMARY KEY, state text)")
        yield read, write, server


@asynccontextmanager
async def open_redis():
    """A write is WATCH, GET, and SET in a transaction. The server has no disk and no replica."""
    import redis.asyncio

    async def read(state, key):
        return count_of(STATES[state].load(await client.get(key)))

    async def write(state, key):
        async with client.pipeline() as pipeline:
            await pipeline.watch(key)
            value = incremented(STATES[state].load(await pipeline.get(key)))
            pipeline.multi()
            await pipeline.set(key, STATES[state].dump(value)).execute()
        return count_of(value)

    with tempfile.TemporaryDirectory() as folder:
        options = ["--port", "0", "--unixsocket", f"{folder}/socket", "--save", ""]
        server = await asyncio.create_subprocess_exec("redis-server", *options, cwd=folder, stdout=subprocess.PIPE)
        try:
            await server.stdout.readuntil(b"to accept connections")
            async with redis.asyncio.Redis(unix_socket_path=f"{folder}/socket") as client:
                yield read, write, server.pid
        finally:
            server.terminate()
            await server.wait()


def open_casty():
    from .with_casty import open_actors

    return open_actors()


SYSTEMS = {"psycopg": open_psycopg, "redis": open_redis, "casty": open_casty}


async def measure_peer(row, plan, database):
    async def call_all(action, state, keys_of_tasks):
        async def call_each(keys):
            for key in keys:
                async with asyncio.timeout(TIME_LIMIT):
                    counts.append(await call(state, key))

        counts = []
        call = read if action == "read" else write
        await asyncio.gather(*map(call_each, keys_of_tasks))
        return counts

    async with SYSTEMS[row.system](*database) as (read, write, server):
        return await plan.measure(row, call_all, server)


def measure(row, plan, *database):
    return asyncio.run(measure_peer(row, plan, database))
