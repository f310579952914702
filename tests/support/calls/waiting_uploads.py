"""A node with a handler that takes 4 uploads at once, and callers that start all of theirs together.

As a script with ``WINDOW`` it is the node, and prints its address. With ``ADDRESS KIND COUNT`` it is a caller.
"""

import asyncio
import sys
import zlib

import trio

from swimring import Request, Service, open_node
from swimring.client import connect
from swimring.mux import Limits

DATA = bytes(range(256)) * 2_400
"""Above a stream's window, so that no upload is complete before its handler reads."""
app = Service("photos")


@app.on("store", at_once=4)
async def store(request: Request) -> int:
    checksum = 0
    async for chunk in request.streams["file"]:
        checksum = zlib.crc32(chunk, checksum)
    return checksum


async def serve(window):
    limits = Limits(connection_window=window)
    async with open_node(app, listen="127.0.0.1:0", join=["127.0.0.1:1"], limits=limits) as node:
        print(node.me.address, flush=True)  # noqa: T201 - for the test
        await trio.sleep_forever()


async def upload(caller, checksum):
    assert await caller.call(store.with_streams(file=DATA), "k") == checksum


async def from_node(address, count):
    checksum = zlib.crc32(DATA)
    async with open_node(cluster="photos", listen="127.0.0.1:0", join=[address]) as node:
        await node.wait_ring(app, nodes=1)
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(upload, node, checksum)


async def from_asyncio(address, count):
    checksum = zlib.crc32(DATA)
    async with connect(address) as mesh:
        await asyncio.gather(*(upload(mesh, checksum) for _ in range(count)))


if __name__ == "__main__":
    match sys.argv[1:]:
        case [window]:
            trio.run(serve, int(window))
        case [address, "node", count]:
            trio.run(from_node, address, int(count))
        case [address, "asyncio", count]:
            asyncio.run(from_asyncio(address, int(count)))
