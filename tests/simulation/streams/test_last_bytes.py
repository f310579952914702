"""A connection that ends in order delivers the bytes that are still in the buffers of a slow link."""

import pytest
import trio

from swimring import Reply, Request, Service
from swimring.testing.clusters.resource_report import connections_of

DATA = bytes(range(256)) * 1600
PART = DATA[:3000]
app = Service("files")


@app.on("download")
async def download(request: Request) -> Reply[None]:
    return Reply(None, {"file": DATA})


@app.on("download_parts")
async def download_parts(request: Request) -> Reply[None]:
    return Reply(None, {f"part{number}": PART for number in range(15)})


@pytest.mark.parametrize(("bandwidth", "drain_within", "profile"), [(300_000, 2, "lan"), (50_000, 60, "wan")])
@pytest.mark.parametrize("ending", ["drain", "duplicate"])
async def test_a_download_arrives_whole_before_its_sender_closes_the_connection(
    cluster, ending, bandwidth, drain_within, profile
):
    cluster.network.stream_buffer = 1 << 20
    [server] = await cluster.start(1, app, drain_within=drain_within, profile=profile)
    [caller] = await cluster.start(1, profile=profile)
    await cluster.settled()
    with cluster.bandwidth(bandwidth):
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


async def test_many_small_downloads_arrive_before_a_drain_closes_the_connection(cluster):
    cluster.network.stream_buffer = 1 << 20
    [server] = await cluster.start(1, app)
    [caller] = await cluster.start(1)
    await cluster.settled()
    with cluster.bandwidth(30_000):
        async with caller.node.open(download_parts, "k") as call, trio.open_nursery() as nursery:
            streams = (await call.result()).streams
            [connection] = [one for one in connections_of(server.node)[0].connections if one.peer_name == caller.name]
            nursery.start_soon(server.drain)
            for stream in streams.values():
                assert not connection.ended.is_set()
                assert b"".join([piece async for piece in stream]) == PART


@pytest.mark.parametrize("drain_within", [2, 60])
async def test_a_reader_that_does_not_confirm_delays_a_drain_only_by_its_limit(cluster, drain_within):
    [server] = await cluster.start(1, app, drain_within=drain_within)
    [caller] = await cluster.start(1)
    await cluster.settled()
    async with caller.node.open(download, "k") as call:
        stream = (await call.result()).streams["file"]
        assert b"".join([piece async for piece in stream]) == DATA
    caller.pause()
    with trio.fail_after(5):  # keep-alive would end the connection only after 15 s
        await server.drain()
