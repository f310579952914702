"""Keys whose numbered calls wait for as long as the file ``$GATE`` is missing. The previous release runs it too."""

import os
from pathlib import Path

from swimring import Request, Service

LARGE = 60_000
"""Eight such calls fill a row."""

app = Service("wallets")
keys = app.own_keys(list[int], durable=True, sends=True)


@app.on("send", once=True)
async def send(request: Request, first: int, count: int, size: int = LARGE) -> None:
    for number in range(first, first + count):
        await keys.of(request).send(receive, f"wall of {request.key_text}", number, bytes(size), size)


@app.on("receive", once=True)
async def receive(request: Request, number: int, load: bytes, size: int) -> None:
    if not Path(os.environ["GATE"]).exists():  # noqa: ASYNC240 - a local file
        raise ConnectionError("the gate is closed")
    keys.of(request).state.append(number if len(load) == size else -1)


@app.on("follow")
async def follow(request: Request):
    own = keys.of(request)
    async for _ in own.changes():
        yield own.view


async def wait_received(caller, sender, count):
    """Return the numbers that the receiver of ``sender`` has, when they are ``count``."""
    async with caller.open(follow, f"wall of {sender}") as states:
        async for numbers in states:
            if len(numbers) >= count:
                return numbers
    return None
