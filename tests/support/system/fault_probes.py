"""Services that show what faults do to their node. Each real node imports this module, so it leaves out pytest."""

# ruff: noqa: TID251 - the clocks of `time` are under test
import contextlib
import datetime
import time

import trio

from swimring import Request, Service, Status, StoreError, StoreFull

app = Service("app")
ledger = Service("ledger")
counts = ledger.own_keys(int, durable=True)


@app.on("where", idempotent=True)
async def where(request: Request) -> str:
    return request.node.name


@app.on("alive", idempotent=True)
async def alive(request: Request) -> list[str]:
    return sorted(one.name for one in request.node.members if one.status is Status.ALIVE and one.name[0] == "n")


@app.on("wait")
async def wait(request: Request) -> None:
    await trio.sleep_forever()


@app.on("clocks", idempotent=True)
async def clocks(request: Request) -> list[float]:
    walls = [time.time(), time.time_ns() / 1e9, time.clock_gettime(time.CLOCK_REALTIME), time.mktime(time.localtime())]
    dates = [datetime.datetime.now(datetime.UTC).timestamp(), NOW().timestamp()]
    return [time.monotonic(), *walls, *dates, request.node.host.wall_ms() / 1000]


@app.on("file")
async def file(request: Request, text: str = "") -> str:
    try:
        if text:
            await request.node.store.write("file", text.encode())
        return (await request.node.store.read("file") or b"").decode()
    except (StoreFull, StoreError) as error:
        return type(error).__name__


@ledger.on("add", once=True)
async def add(request: Request) -> int:
    counts.of(request).state += 1
    return counts.of(request).state


@app.resource
@contextlib.asynccontextmanager
async def stock(_node):
    yield


NOW = datetime.datetime.now
