"""Counters that survive crashes and the end of all nodes: ``swimring dev examples/counter.py:app``."""

from swimring import Request, Service

app = Service("counter")
counters = app.own_keys(int, durable=True)  # in SQLite or PostgreSQL


@app.on("add", once=True, pure=True)  # repeated after a crash, it counts once
async def add(request: Request, by: int = 1) -> int:
    own = counters.of(request)
    own.state += by
    return own.state  # the database has it before the answer leaves


@app.on("read", idempotent=True, shared=True)  # returns the last committed count, also during a write
async def read(request: Request) -> int:
    return counters.of(request).state
