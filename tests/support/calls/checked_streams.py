"""Handlers and callers that check each byte of their streams. The previous release runs it too."""

import random
import sys
from hashlib import sha256

import anyio

from swimring import Channel, Reply, Request, Service
from swimring.client import connect
from swimring.mux import Limits

app = Service("checked")
uploads = app.own_keys(int, budget=10, replicas=0)  # a running upload may finish before its key moves

WINDOWS = {
    "usual": Limits(),
    "tiny": Limits(frame_body=16_384, stream_window=16_384, connection_window=16_384),
    "narrow": Limits(connection_window=100_000),
}
SIZES = (1, 100, 4_095, 4_096, 16_385, 65_536, 65_537, 200_000, 700_000)


@app.on("digest")
async def digest(request: Request) -> bytes:
    return sha256(b"".join([chunk async for chunk in request.streams["file"]])).digest()


@app.on("store", once=False)
async def store(request: Request) -> bytes:
    uploads.of(request).state += 1
    return await digest(request)


@app.on("download")
async def download(request: Request, data: bytes) -> Reply[None]:
    return Reply(None, {"file": data})


@app.on("mirror")
async def mirror(request: Request, padding: bytes) -> bytes:
    async for chunk in request.streams["pipe"]:
        await send_and_overwrite(request.streams["pipe"], chunk)
    return padding


@app.on("talk")
async def talk(channel: Channel[bytes, bytes]) -> None:
    async for item in channel:
        await channel.send(item)


async def send_and_overwrite(stream, data):
    buffer = bytearray(data)
    try:
        await stream.send(memoryview(buffer).toreadonly())
    finally:
        buffer[:] = bytes(len(buffer))


async def use_each_kind(caller, key, data, path=None):
    """Make one short call of each kind, all at once. ``path`` is a file with ``data``."""

    async def halves():
        yield data[:100]
        yield data[100:]

    async def upload(handler, source):
        async with caller.open(handler.with_streams(file=source), key) as call:
            assert await call.result() == sha256(data).digest()

    async def fetch():
        async with caller.open(download, key, data) as call:
            assert b"".join([chunk async for chunk in (await call.result()).streams["file"]]) == data

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(upload, digest, path or data)
        tasks.start_soon(upload, store, halves())
        tasks.start_soon(fetch)
        async with caller.open(talk, key) as call:
            await call.send(data)
            await call.send_eof()
            assert [item async for item in call] == [data]


async def run_briefly(iterations, function, *arguments):
    """Cancel ``function`` after some iterations of the event loop."""
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(function, *arguments)
        for _ in range(iterations):
            await anyio.lowlevel.checkpoint()
        tasks.cancel_scope.cancel()


async def check_bytes(caller, rng):
    async def send():
        for size in rng.sample(2 * SIZES, 2 * len(SIZES)):
            await run_briefly(rng.randint(1, 5), send_and_overwrite, stream, data[stream.sent : stream.sent + size])
            await stream.send(data[stream.sent : stream.sent + size])
        await stream.send(data[stream.sent :])
        await stream.send_eof()

    data = rng.randbytes(4 * sum(SIZES))
    padding = rng.randbytes(200_000)  # a request of several frames, which the stream must not overtake
    async with caller.open(mirror.with_streams(pipe=None), "k", padding) as call, anyio.create_task_group() as tasks:
        stream = call.streams["pipe"]
        tasks.start_soon(send)
        assert b"".join([chunk async for chunk in stream]) == data
        assert await call.result() == padding


async def check_items(caller, rng):
    async def send():
        for cancelled, certain in zip(doubtful, items, strict=True):
            await run_briefly(rng.randint(1, 5), call.send, cancelled)
            await call.send(certain)
        await call.send_eof()

    items = [rng.randbytes(size) for size in SIZES]
    doubtful = [item + b"?" for item in items]
    async with caller.open(talk, "k") as call, anyio.create_task_group() as tasks:
        tasks.start_soon(send)
        arrived = [item async for item in call]
    assert [item for item in arrived if item not in doubtful] == items
    assert len(set(arrived)) == len(arrived)


def settings(variant):
    windows, _, tls = variant.partition("+")
    secret = {"secret": bytes(range(32)), "encrypt": "require"} if tls else {}
    return {"cluster": "checked", "limits": WINDOWS[windows], **secret}


async def serve(variant):
    from swimring import open_node

    async with open_node(app, listen="127.0.0.1:0", join=["127.0.0.1:1"], profile="wan", **settings(variant)) as node:
        print(node.me.address, flush=True)  # noqa: T201 - the test reads it
        await anyio.sleep_forever()


async def check(opening):
    async with opening as caller:
        await caller.wait_ring(app, nodes=1)
        await check_bytes(caller, random.Random(1))
        await check_items(caller, random.Random(2))


def call_in_each_way(variant, address):
    anyio.run(check, connect(address, **settings(variant)), backend="asyncio")
    assert "trio" not in sys.modules
    from swimring import open_node

    anyio.run(check, connect(address, **settings(variant)), backend="trio")
    anyio.run(
        check, open_node(listen="127.0.0.1:0", join=[address], profile="wan", **settings(variant)), backend="trio"
    )


if __name__ == "__main__":
    if sys.argv[2:]:
        call_in_each_way(*sys.argv[1:])
    else:
        anyio.run(serve, sys.argv[1], backend="trio")
