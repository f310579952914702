"""Event streams without options: two live pages, and a question that counts."""

from collections.abc import AsyncIterator
from inspect import signature

import trio
from fastapi import FastAPI

from swimring import Request, Service, asgi

app = Service("chat")
chats = app.own_keys(int, durable=True)
lines = chats.records("lines", int)


@app.on("owner", idempotent=True)
async def owner(request: Request) -> str:
    return request.node.name


@app.on("add", once=True)
async def add(request: Request) -> int:
    own = chats.of(request)
    own.state += 1
    lines.of(request).append(own.state)
    return own.state


@app.on("watch")
async def watch(request: Request) -> AsyncIterator[int]:
    yield 0
    await trio.sleep(0.1)  # so the page learns that the handler keeps its turn, and then that it does not
    async for count in chats.of(request).changes():
        yield count or 0


@app.on("log")
async def log(request: Request) -> AsyncIterator[int]:
    yield 0
    await trio.sleep(0.1)
    async for record in lines.of(request).follow():
        yield record.value


@app.on("ask")
async def ask(request: Request) -> AsyncIterator[int]:
    own = chats.of(request)
    own.state += 1
    await own.checkpoint()
    yield own.state
    await trio.sleep_forever()


any_key = {"any_key": True} if "any_key" in signature(asgi.routes).parameters else {}  # 0.18 lacks it
web = FastAPI(lifespan=asgi.lifespan(app))
web.include_router(asgi.routes(app, **any_key), prefix="/api")
