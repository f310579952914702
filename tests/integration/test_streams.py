"""Streams over real sockets and between real processes: other protocols inside them, rolls, and their cost."""

import itertools
import random
import ssl
import threading
from collections.abc import AsyncIterator

import trio
import trio_websocket
import trustme

from swimring import Request, Service, as_trio, open_node
from swimring.calls.streams.call_stream import CallStream
from swimring.client import connect, connect_blocking
from swimring.testing import open_real_cluster
from tests.support.calls import checked_streams, websocket_tunnel
from tests.support.calls.stream_pairs import Pairs
from tests.support.suite.hanging import HANGS

DATA = random.Random(1).randbytes(700_000)
ALONE = {"cluster": "streams", "listen": "127.0.0.1:0", "join": ["127.0.0.1:1"], "profile": "wan"}


async def test_a_websocket_over_tls_runs_through_a_stream_to_another_process(tmp_path):
    authority = trustme.CA()
    certificate = str(tmp_path / "server.pem")
    authority.issue_cert("tunnel.test").private_key_and_cert_chain_pem.write_to_path(certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(context)
    tunnel = websocket_tunnel.tunnel.with_streams(pipe=None)
    async with open_real_cluster() as cluster:
        [server] = await cluster.start(1, websocket_tunnel.app)
        await cluster.settled()
        async with connect(server.node.me.address) as mesh:
            for caller in (server.node, mesh):
                async with caller.open(tunnel, "k", certificate) as call, trio.open_nursery() as nursery:
                    secured = trio.SSLStream(as_trio(call.streams["pipe"]), context, server_hostname="tunnel.test")
                    socket = await trio_websocket.wrap_client_stream(nursery, secured, "tunnel.test", "/")
                    for message in ("text", DATA):
                        await socket.send_message(message)
                        assert await socket.get_message() == message
                    await socket.aclose()
                    assert await call.result() == 2


async def test_uploads_from_files_and_channels_that_begin_during_a_roll_do_not_fail(tmp_path, monkeypatch):
    async def keep_calling(caller):
        while not rolled.is_set():
            await checked_streams.use_each_kind(caller, f"k{next(numbers) % 50}", data, path)

    data = DATA[:100_000]
    path = tmp_path / "file"
    path.write_bytes(data)
    numbers, rolled, moves = itertools.count(), trio.Event(), []
    move_to = CallStream.move_to
    monkeypatch.setattr(CallStream, "move_to", lambda *arguments: moves.append(move_to(*arguments)))
    async with open_real_cluster() as cluster:
        servers = await cluster.start(2, checked_streams.app)
        await cluster.settled()
        async with connect(servers[0].node.me.address) as mesh, trio.open_nursery() as nursery:
            for caller in 2 * [servers[0].node, mesh]:
                nursery.start_soon(keep_calling, caller)
            with trio.fail_after(HANGS):
                while not moves:  # a roll in which no call was refused would prove nothing
                    for server in servers:
                        await server.drain()
                        await server.restart()
                        await cluster.settled()
            rolled.set()


async def test_large_pieces_leave_before_their_sender_blocks_the_event_loop():
    app = Service("pages")
    all_read = threading.Event()

    @app.on("render")
    async def render(request: Request) -> AsyncIterator[bytes]:
        for _ in range(12):
            yield bytes(8_000)
        assert all_read.wait(HANGS / 2)

    def read(address):
        with connect_blocking(address) as mesh, mesh.open(render) as pages:
            for _ in range(12):
                next(pages)
            all_read.set()
            assert list(pages) == []

    async with open_node(app, **ALONE) as node:
        await trio.to_thread.run_sync(read, node.me.address)


async def test_an_echo_of_a_megabyte_takes_few_iterations_of_the_event_loop():
    class Iterations(trio.abc.Instrument):
        def before_io_wait(self, timeout):
            counts[-1] += 1

    pairs = Pairs()
    counts = []
    async with (
        open_node(pairs.service, **ALONE) as server,
        open_node(**ALONE | {"join": [server.me.address]}) as caller,
    ):
        await caller.wait_ring(pairs.service, nodes=1)
        trio.lowlevel.add_instrument(Iterations())
        for _ in range(20):
            counts.append(0)
            await caller.call(pairs.echo, "k", bytes(1_000_000))
        assert min(counts) <= 12  # the first calls grow the writes and the buffers of the kernel
