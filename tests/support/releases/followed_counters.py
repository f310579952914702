"""Counters with followers. As a program it adds to some, and checks what their open streams deliver.

For each byte on its standard input, the program writes one when every follower has got a further state.
"""

import os
import random
import sys
from collections.abc import AsyncIterator

import trio
from trio_util import AsyncValue

from swimring import Request, Service
from swimring.client import connect

app = Service("counters")
counters = app.own_keys(int, replicas=0)


def payload_of(count):
    return random.Random(count).randbytes([10, 5_000, 70_000, 600_000][count % 4])


@app.on("add", once=True)
async def add(request: Request) -> int:
    own = counters.of(request)
    own.state += 1
    return own.state


@app.on("watch", idempotent=True)
async def watch(request: Request) -> AsyncIterator[tuple[int, bytes]]:
    async for state in counters.of(request).changes():
        count = state or 0
        yield count, payload_of(count)


async def add_and_follow(mesh, key, added):
    async with mesh.follow(watch, key) as states:
        async for count, payload in states:
            assert payload == payload_of(count)
            if count == added.value - 1:  # a new owner may send the last state again
                continue
            assert count == added.value
            await trio.sleep(0.25)
            assert await mesh.call(add, key) == count + 1
            added.value += 1
    raise AssertionError(f"the stream of {key} has ended")


async def main(address, name):
    counts = {f"{name}{number}": AsyncValue(0) for number in range(3)}
    async with connect(address, cluster="rolled") as mesh, trio.open_nursery() as nursery:
        for key, added in counts.items():
            nursery.start_soon(add_and_follow, mesh, key, added)
        async for _question in trio.lowlevel.FdStream(os.dup(0)):
            for added in counts.values():
                await added.wait_value(added.value + 2)
            os.write(1, b"!")
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
