"""Keys that fill up with sent calls, which wait for as long as the file ``$GATE`` is missing."""

import os
import re
from contextlib import suppress
from pathlib import Path

from swimring import ConfigError, Request, Service

app = Service("wallets")
ROWS = app.own_keys(int, durable=True, sends=True, keys=re.compile(r"^row/"))
COPIES = app.own_keys(int, replicas=1, sends=True, keys=re.compile(r"^copy/"))


def own_of(request):
    return (ROWS if request.key_text.startswith("row/") else COPIES).of(request)


@app.on("fill", once=True, cancellable=True)
async def fill(request: Request, size: int) -> None:
    with suppress(ConfigError):
        while True:
            await pay_bank(request, size)


async def pay_bank(request, size):
    await own_of(request).send(credit, "row/bank", bytes(size))
    own_of(request).state -= 1


@app.on("ask", once=True, cancellable=True)
async def ask(request: Request, full: str, size: int) -> None:
    await own_of(request).send(answer, full, size, request.key_text)


@app.on("answer", once=True, cancellable=True)
async def answer(request: Request, size: int, asker: str) -> None:
    """Pay once more, which needs the reserve, and report whether that was possible."""
    try:
        await pay_bank(request, size)
    except ConfigError:
        await request.node.call(note, asker, -1)
    else:
        await request.node.call(note, asker, 1)


@app.on("note", once=True)
async def note(request: Request, outcome: int) -> None:
    own_of(request).state = outcome


@app.on("credit", once=True)
async def credit(request: Request, load: bytes) -> None:
    if not Path(os.environ["GATE"]).exists():  # noqa: ASYNC240 - a local file
        raise LookupError("the bank is closed")
    own_of(request).state += 1


@app.on("show", idempotent=True)
async def show(request: Request) -> int:
    return own_of(request).state
