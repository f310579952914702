"""A node that calls its peers, and ends its idle connections after 20 ms: NAME SEED."""

import sys
from collections import defaultdict
from collections.abc import AsyncIterator
from dataclasses import replace

import trio

from swimring import Request, Service, open_node
from swimring.calls.connections import idle_connections
from swimring.swim import Profile

SECRET = "07" * 32
NEVER_PROBING = replace(Profile.lan(), probe_interval=36_000.0, push_pull_interval=1.0)
"""With it, only the end of a connection shows that a member has died."""
SETTINGS = {"listen": "127.0.0.1:0", "secret": SECRET, "encrypt": "require", "profile": NEVER_PROBING}
app = Service("idle")
_noted = defaultdict(trio.Event)


@app.on("note")  # no handler is idempotent, so a lost call fails
async def note(request: Request, word: str) -> None:
    _noted[word].set()


@app.on("relay")
async def relay(request: Request, to: str, pause: float) -> None:
    await trio.sleep(pause)
    await request.node.call(note, to, "relayed")


@app.on("wait_noted")
async def wait_noted(request: Request, word: str) -> None:
    await _noted[word].wait()


@app.on("wait_all")
async def wait_all(request: Request) -> None:
    await request.node.wait_ring(app, nodes=4)


@app.on("silent")
async def silent(request: Request, word: str) -> AsyncIterator[str]:
    await _noted[word].wait()
    yield word


async def main(name, seed):
    idle_connections.MIN_OPEN = 0
    idle_connections.IDLE_FOR = 0.02
    async with open_node(app, name=name, join=[seed], **SETTINGS):
        print("serves", flush=True)  # noqa: T201 - the test waits for it
        await trio.sleep_forever()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
