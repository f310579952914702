"""A server, or a node or client that calls it across a rotation of the secret: ``server`` or ``ROLE ADDRESS``."""

# ruff: noqa: T201 - the test reads the output

import sys

import anyio

from swimring import Node, Reply, Request, Service, open_node
from swimring.client import connect

SECRET = [b"1" * 32, b"2" * 32]
SETTINGS = {"cluster": "rows", "listen": "127.0.0.1:0", "secret": SECRET}
ROWS = 20
app = Service("rows")


@app.on("upload")
async def upload(request: Request) -> Reply[None]:
    async def store(stream):
        print("stored", [row async for row in stream.objects(int)], flush=True)
        await stream.send(b"+")

    return Reply(None, {"rows": store})


@app.on("note")
async def note(request: Request, word: str) -> None:
    print("noted", word, flush=True)


async def use_new_key(node):
    old, new = await node.request({"ns": "swimring", "cmd": "keys"})
    await node.request({"ns": "swimring", "cmd": "use key", "identity": new})
    return old


@app.on("rotate")
async def rotate(request: Request) -> None:
    old = await use_new_key(request.node)
    await request.node.request({"ns": "swimring", "cmd": "remove key", "identity": old})


async def use(caller):
    await caller.wait_ring("rows", nodes=1)
    async with caller.open(upload, "k") as call:
        stream = (await call.result()).streams["rows"]
        await caller.cast({"ns": "rows", "cmd": "note", "word": "before"})
        if isinstance(caller, Node):
            await use_new_key(caller)
        await caller.call(rotate)
        rows = stream.objects(int)
        for row in range(ROWS):
            await rows.send(row)
            await caller.call(note, None, "between")
        await rows.send_eof()
        assert await stream.receive() == b"+"
    await caller.cast({"ns": "rows", "cmd": "note", "word": "after"})


async def server():
    async with open_node(app, join=["127.0.0.1:1"], **SETTINGS) as node:
        print(f"serves at {node.me.address} now", flush=True)
        await node.wait_stop_asked()


async def node(address):
    async with open_node(join=[address], **SETTINGS) as caller:
        await use(caller)


async def client(address):
    async with connect(address, secret=SECRET) as mesh:
        await use(mesh)


if __name__ == "__main__":
    role, *arguments = sys.argv[1:]
    anyio.run(globals()[role], *arguments, backend="asyncio" if role == "client" else "trio")
