"""The same routes without swimring: FastAPI, asyncpg, and one subscription to Redis for all pages."""

import asyncio
import os
from collections import defaultdict
from contextlib import asynccontextmanager

import asyncpg
import redis.asyncio
from fastapi import Depends, FastAPI
from fastapi.responses import StreamingResponse
from login import signed_in
from pydantic import BaseModel

UPSERT = "INSERT INTO counts VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET count = counts.count + $2 RETURNING count"
WATCHED = "live"
"""The key with pages. Only its writes are published, so that the rate of the others is that of PostgreSQL alone."""
pages = defaultdict(set)


async def keep_session(connection):
    """Save the statement with which the pool resets each connection that it gets back."""


async def pass_on(bus):
    async with bus.pubsub(ignore_subscribe_messages=True) as subscription:
        await subscription.psubscribe("*")
        async for message in subscription.listen():
            event = b"data: %b\n\n" % message["data"]
            for page in pages[message["channel"].decode()]:
                page.put_nowait(event)


@asynccontextmanager
async def lifespan(web):
    web.state.pool = await asyncpg.create_pool(os.environ["DATABASE"], reset=keep_session)
    await web.state.pool.execute("CREATE TABLE counts (key text PRIMARY KEY, count bigint NOT NULL)")
    web.state.bus = redis.asyncio.from_url(os.environ["REDIS"], socket_timeout=None)
    async with asyncio.TaskGroup() as tasks:
        passing = tasks.create_task(pass_on(web.state.bus))
        yield
        passing.cancel()


web = FastAPI(lifespan=lifespan, dependencies=[Depends(signed_in)])


class Fields(BaseModel):
    by: int = 1


@web.post("/echo/plain")
async def plain(key: str, fields: Fields) -> int:
    return fields.by


@web.post("/counter/add")
async def add(key: str, fields: Fields) -> int:
    count = await web.state.pool.fetchval(UPSERT, key, fields.by)
    if key == WATCHED:
        await web.state.bus.publish(key, count)
    return count


@web.get("/counter/watch")
async def watch(key: str) -> StreamingResponse:
    async def events():
        pages[key].add(page := asyncio.Queue())
        try:
            yield b"data: %d\n\n" % (await web.state.pool.fetchval("SELECT count FROM counts WHERE key = $1", key) or 0)
            while True:
                yield await page.get()
        finally:
            pages[key].discard(page)

    return StreamingResponse(events(), media_type="text/event-stream")
