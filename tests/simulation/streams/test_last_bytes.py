"""A connection that ends in order delivers the bytes that are still in the buffers of a slow link."""

import pytest
import trio

from swimring import Reply, Request, Service
from swimring.testing.clusters.resource_report import connections_of

DATA = bytes(range(256)) * 1600
app = Service("files")


@app.on("download")
async def download(request: Request) -> Reply[None]:
    return Reply(None, {"file": DATA})


@pytest.mark.parametrize("ending", ["drain", "duplicate"])
async def test_a_download_arrives_whole_before_its_sender_closes_the_connection(cluster, ending):
    cluster.network.stream_buffer = 1 << 20
    [server] = await cluster.start(1, app)
    [caller] = await cluster.start(1)
    await cluster.settled()
    with cluster.bandwidth(300_000):
        async with caller.node.open(download, "k") as call, trio.open_nursery() as nursery:
            stream = (await call.result()).streams["file"]
            [connection] = [one for one in connections_of(server.node)[0].connections if one.peer_name == caller.name]
            if ending == "drain":
                nursery.start_soon(server.drain)
            else:
                connection.end_idle()
                for one in connections_of(caller.node)[0].connections:
                    one.end_idle()
            received = b""
            while len(received) < len(DATA):
                assert not connection.ended.is_set(), "a real socket would answer the next credit with a reset"
                received += await stream.receive()
    assert received == DATA
    with trio.fail_after(1):
        await connection.ended.wait()
