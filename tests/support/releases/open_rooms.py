"""Rooms whose lines reach the state only by the exit of their resource."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

import swimring
from swimring import Request, Service

app = Service("rooms")


@asynccontextmanager
async def open_room(request: Request) -> AsyncIterator[list[int]]:
    lines = list(request.own.state)
    yield lines
    await trio.sleep(0.5)  # the next owner has to wait
    async with request.own.turn():
        request.own.state = lines


rooms = {
    kind: app.own_keys(list[int], keys=re.compile(f"^{kind}"), budget=20, **{"replicas": 0} | options).resource(
        open_room
    )
    for kind, options in {"durable": {"durable": True}, "memory": {"replicas": 1}}.items()
}
app.own_keys(int, keys=re.compile("^counter"), durable=True)  # plain keys, with the default budget


@app.on("count", once=False)
async def count(request: Request, seconds: float) -> int:
    await trio.sleep(seconds)
    request.own.state += 1
    return request.own.state


def lines_of(request: Request) -> list[int]:
    return rooms[request.key_text.split()[0]].of(request)


@app.on("say", shared=True, idempotent=True)
async def say(request: Request, line: int) -> list[int]:
    lines = lines_of(request)
    if line not in lines:
        lines.append(line)
    return lines


@app.on("attend", shared=True, idempotent=True)
async def attend(request: Request) -> AsyncIterator[str]:
    async for _ in request.own.changes():
        yield swimring.__version__
