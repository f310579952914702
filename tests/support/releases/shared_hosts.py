"""A node with keys in memory that runs the commands of its input. Both releases run it."""

import sys

import trio

from swimring import open_node
from swimring.recipes import KeyValue

store = KeyValue("kv", int, replicas=1)
KEYS = [f"k{number}" for number in range(30)]


async def serve(name, host, seed, filling):
    tags = {"filling": "x" * int(filling)}
    async with open_node(store, name=name, listen=f"{host}:0", join=[seed], gradual=False, tags=tags) as node:
        print(node.me.address, node.me.metadata.serving_state.level, flush=True)  # noqa: T201 - the test reads it
        while nodes := await trio.to_thread.run_sync(sys.stdin.readline):
            ring = await node.wait_ring(store, nodes=int(nodes))
            counts = {await store.add(node, key) for key in KEYS}
            print(ring.version, len(set(ring.zones.values())), *counts, flush=True)  # noqa: T201


if __name__ == "__main__":
    trio.run(serve, *sys.argv[1:])
