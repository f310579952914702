"""The delivery of examples/webhooks with FastAPI, asyncpg and one table, whose workers use ``SKIP LOCKED``.

Each process has a worker for each endpoint. It locks only the endpoint's oldest event, which keeps the order. A new
event wakes the workers of its own process, so they need no ``LISTEN``, and look for others' events only every 5 s.
"""

import asyncio
import json
import os
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from typing import Annotated

import asyncpg
import httpx
from fastapi import Depends, FastAPI, HTTPException
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from pydantic import BaseModel, JsonValue

from examples.webhooks.receiver import SECRET
from examples.webhooks.services import sign

TENANTS = [f"tenant{number}" for number in range(10)]
ENDPOINTS = "crm", "mail"
TABLE = """
CREATE TABLE deliveries (id bigserial PRIMARY KEY, endpoint text, body bytea, outcome text, at timestamptz);
CREATE INDEX ON deliveries (endpoint, id) WHERE outcome IS NULL
"""
OLDEST = """
SELECT id, body FROM deliveries WHERE outcome IS NULL
AND id = (SELECT min(id) FROM deliveries WHERE endpoint = $1 AND outcome IS NULL) FOR UPDATE SKIP LOCKED
"""
wakeups = {f"{tenant}/{name}": asyncio.Event() for tenant in TENANTS for name in ENDPOINTS}


class Event(BaseModel):
    kind: str
    data: JsonValue


async def take_one(pool, endpoint, deliver):
    """Deliver the oldest event of an endpoint; return False if it has none, or another worker has it."""
    async with pool.acquire() as connection, connection.transaction():
        if row := await connection.fetchrow(OLDEST, endpoint):
            outcome = await deliver(row)
            await connection.execute("UPDATE deliveries SET outcome = $2, at = now() WHERE id = $1", row["id"], outcome)
    return row is not None


async def open_pool(url):
    async def keep_session(_connection):
        """Spare the statement with which a pool resets each connection."""

    return await asyncpg.create_pool(url, min_size=10, max_size=10, reset=keep_session)


async def work(pool, http, endpoint):
    async def deliver(row):
        message_id, timestamp = str(row["id"]), str(int(datetime.now(UTC).timestamp()))
        headers = {"webhook-id": message_id, "webhook-timestamp": timestamp, "content-type": "application/json"}
        headers["webhook-signature"] = sign(SECRET, message_id, timestamp, row["body"])
        answer = await http.post(os.environ["RECEIVER"], content=row["body"], headers=headers)
        return str(answer.raise_for_status().status_code)

    while True:
        wakeups[endpoint].clear()
        if not await take_one(pool, endpoint, deliver):
            with suppress(TimeoutError):
                await asyncio.wait_for(wakeups[endpoint].wait(), 5)


@asynccontextmanager
async def lifespan(web):
    web.state.pool = await open_pool(os.environ["DATABASE"])
    async with httpx.AsyncClient(trust_env=False) as http, asyncio.TaskGroup() as workers:
        tasks = [workers.create_task(work(web.state.pool, http, endpoint)) for endpoint in wakeups]
        yield
        for task in tasks:
            task.cancel()


async def tenant_of(given: Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())]) -> str:
    if given.credentials not in TENANTS:
        raise HTTPException(401)
    return given.credentials


web = FastAPI(lifespan=lifespan)


@web.post("/v1/events", status_code=202)
async def publish(event: Event, tenant: Annotated[str, Depends(tenant_of)]) -> int:
    endpoints = [f"{tenant}/{name}" for name in ENDPOINTS]
    body = json.dumps({"type": event.kind, "data": event.data}).encode()
    insert = "INSERT INTO deliveries (endpoint, body) SELECT unnest($1::text[]), $2 RETURNING id"
    number = await web.state.pool.fetchval(insert, endpoints, body)
    for endpoint in endpoints:
        wakeups[endpoint].set()
    return number
