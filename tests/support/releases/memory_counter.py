"""Counters in memory, with two replicas."""

from swimring import Request, Service

app = Service("counter")
counters = app.own_keys(int, replicas=2)


@app.on("add", once=True)  # repeated after a crash, it counts once
async def add(request: Request, by: int = 1) -> int:
    own = counters.of(request)
    own.state += by
    return own.state  # two other nodes have it before the answer leaves


@app.on("read", idempotent=True)
async def read(request: Request) -> int:
    own = counters.of(request)
    if not own.kept:  # a crash could take this value back
        await own.checkpoint()
    return own.state
