"""A service whose calls are in flight for a while, and may not be repeated."""

import trio

from swimring import Request, Service

app = Service("tally")
tallies = app.own_keys(int, replicas=1)


@app.on("bump", once=False)
async def bump(request: Request) -> int:
    await trio.sleep(0.2)
    own = tallies.of(request)
    own.state += 1
    await own.checkpoint()
    return own.state


@app.on("tally_of", idempotent=True)
async def tally_of(request: Request) -> int:
    return tallies.of(request).state
