"""Keys with two queues, whose consumers are slow while the file ``slow`` exists. The previous release runs it too."""

from pathlib import Path

import trio

from swimring import DueBatch, DueRecord, Request, Service

app = Service("queues")
keys = app.own_keys(dict[str, list[int]], durable=True)
singles, batches = keys.records("singles", int, keep=0), keys.records("batches", int, keep=3600)


async def work(seconds):
    await trio.sleep(seconds if await trio.Path("slow").exists() else 0)


@app.on("add", once=True, pure=True)
async def add(request: Request, numbers: list[int]) -> None:
    for number in numbers:
        singles.of(request).append(number)
        batches.of(request).append(number)


@singles.consume()
async def take_single(request: Request, record: DueRecord[int]) -> None:
    await work(0.1)
    with Path("taken").open("a") as taken:  # noqa: ASYNC230 - one line, which no cancellation may tear
        print(request.key_text, record.value, file=taken)
    if record.value % 2:  # the others only return, so that their cursor waits for a commit
        async with record.finish():
            keys.of(request).state.setdefault("singles", []).append(record.value)


@batches.consume(batch=True)
async def take_batch(request: Request, batch: DueBatch[int]) -> None:
    await work(0.7)
    async with batch.finish():
        keys.of(request).state.setdefault("batches", []).extend(record.value for record in batch)


@app.on("follow", shared=True)
async def follow(request: Request):
    """Yield the state, and the waiting records of ``singles``."""
    own = keys.of(request)
    async for _ in own.changes():
        yield own.view, singles.of(request).waiting
