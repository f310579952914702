"""Durable counters, and texts of any size."""

import os

from swimring import Request, Service

app = Service("counter")
counters = app.own_keys(int, durable=os.environ.get("CHAOS_DURABLE") != "0")
texts = Service("texts")
pages = texts.own_keys(str, durable=True)


@app.on("add", once=True)
async def add(request: Request) -> int:
    own = counters.of(request)
    own.state += 1
    return own.state


@app.on("read", idempotent=True)
async def read(request: Request) -> int:
    return counters.of(request).state


@texts.on("put", idempotent=True)
async def put(request: Request, text: str) -> None:
    own = pages.of(request)
    own.state = text
    await own.checkpoint()


@texts.on("size", idempotent=True)
async def size(request: Request) -> int:
    return len(pages.of(request).state)
