"""Counters that survive restarts and crashes: ``swimring run examples/counter.py:app``, three times."""

from swimring import Request, Service

app = Service("counter")
counters = app.own_keys(int, replicas=2)


@app.on("add", once=True, pure=True)  # repeated after a crash, it counts once
async def add(request: Request, by: int = 1) -> int:
    own = counters.of(request)
    own.state += by
    return own.state  # two other nodes have it before the answer leaves


@app.on("read", idempotent=True, shared=True)  # waits for no write, and no crash takes its value back
async def read(request: Request) -> int:
    return counters.of(request).state
