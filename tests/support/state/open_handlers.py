"""Durable keys with handlers that stay open, for clusters of real processes."""

import trio

from swimring import Channel, Request, Service

app = Service("depot")
lists = app.own_keys(list[str], durable=True)


@app.on("put", once=True)
async def put(request: Request, items: list[str]) -> None:
    lists.of(request).state += items


@app.on("read", idempotent=True, shared=True)
async def read(request: Request) -> list[str]:
    return lists.of(request).state


@app.on("take", once=False)
async def take(request: Request) -> str:
    """Wait for a job, and hand it out without a checkpoint."""
    own = lists.of(request)
    async for _ in own.changes():
        async with own.turn():
            if own.state:
                return own.state.pop(0)
    raise AssertionError


@app.on("write")
async def write(channel: Channel[str, int]) -> None:
    """Append each line, and confirm it after a checkpoint."""
    own = lists.of(channel.request)
    async for line in channel:
        own.state.append(line)
        await own.checkpoint()
        await channel.send(len(own.state))


@app.on("ship", once=True, cancellable=True)
async def ship(request: Request, carrier: str) -> None:
    """Ship an order unless it is shipped. The file ``carrier`` stands for an outside system."""
    own = lists.of(request)
    if "shipped" not in own.state:
        async with await trio.open_file(carrier, "a") as parcels:
            await parcels.write(f"{request.key}\n")
        own.state.append("shipped")
