"""A journal on the disk of each node. The bug: an entry is acknowledged before the next sync."""

import pytest
import trio

from swimring import Request, Service


@pytest.mark.parametrize("form", ["planted", "mended"])
async def test_an_acknowledged_entry_is_committed(cluster, form):
    journal = Service("journal")

    @journal.on("write")
    async def write(request: Request) -> str:
        await request.node.store.append("journal", f"<{request.key}>".encode())
        if form == "mended":
            await request.node.store.sync("journal")
        return request.node.name

    async def sync_every_second(node):
        await node.store.append("journal", b"<start>")
        while True:
            await node.store.sync("journal")
            await trio.sleep(1)

    async def record(node, number):
        return await node.call(write, f"entry {number}")

    async def is_kept(_node, number, keeper):
        return f"<entry {number}>".encode() in await nodes[keeper].node.store.read("journal")

    nodes = {one.name: one for one in await cluster.start(3, journal, beside=sync_every_second)}
    await cluster.settled()
    async with cluster.load(record, rate=3, check=is_kept) as load:
        await cluster.random_faults(20)
    assert load.lost_numbers == []
