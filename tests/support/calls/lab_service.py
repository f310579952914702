"""A service for tests of clients, which records what happens to its handlers."""

from __future__ import annotations

from collections import defaultdict

import trio

from swimring import Request, Service

app = Service("lab")
LAB = f"{__file__}:app"
"""The service as `swimring run` takes it."""
noted: list[int] = []
happened: defaultdict[tuple[object, str], trio.Event] = defaultdict(trio.Event)
"""By key: that `wait` has "begun", and that it was "cancelled"."""


@app.on("where", idempotent=True)
async def where(request: Request) -> str:
    return request.node.name


@app.on("echo", idempotent=True)
async def echo(request: Request, data: bytes) -> bytes:
    return data


@app.on("divide")
async def divide(request: Request, by: int) -> float:
    return 1 / by


@app.error
class TooMuch(Exception):
    """Declared: raised at the caller as itself."""


@app.on("refuse")
async def refuse(request: Request, how: str) -> None:
    if how == "group":
        raise ExceptionGroup("several", [TooMuch("one"), ValueError("two"), ZeroDivisionError("three")])
    raise TooMuch(how, 7)


@app.on("wait")
async def wait(request: Request) -> None:
    happened[request.key, "begun"].set()
    try:
        await trio.sleep_forever()
    finally:
        happened[request.key, "cancelled"].set()


@app.on("wait_until", idempotent=True)
async def wait_until(request: Request, event: str) -> None:
    await happened[request.key, event].wait()


@app.on("patience")
async def patience(request: Request) -> float:
    return request.deadline - trio.current_time()


@app.on("note")
async def note(request: Request, number: int) -> None:
    noted.append(number)


@app.on("noted", idempotent=True)
async def list_noted(request: Request) -> list[int]:
    return sorted(noted)
