"""Trio's sockets behave alike on Linux and in a simulation. Each rule runs on both, over loopback."""

from __future__ import annotations

import contextlib
import errno
import functools
import socket
import struct
import sys

import pytest
import trio

from swimring.testing import open_simulated_network, run_simulation
from tests.support.suite.hanging import HANGS

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="the simulation follows Linux")]

HERE = "127.0.0.1"


def on_both(rule):
    """Make a test of ``rule(new)``, where ``new(type)`` returns a socket that is closed afterwards."""

    async def run():
        with contextlib.ExitStack() as undo, trio.fail_after(HANGS):
            await rule(lambda kind=socket.SOCK_STREAM: undo.enter_context(trio.socket.socket(type=kind)))

    async def simulated():
        async with open_simulated_network(fragmentation=0):
            await run()

    @pytest.mark.parametrize("network", ["linux", "simulated"])
    def test(network):
        trio.run(run) if network == "linux" else run_simulation(simulated, seed=1)

    return test


@contextlib.contextmanager
def fails_with(number):
    with pytest.raises(OSError) as failure:
        yield
    assert errno.errorcode[failure.value.errno] == errno.errorcode[number]


async def bound(new, kind=socket.SOCK_DGRAM):
    own = new(kind)
    await own.bind((HERE, 0))
    return own


@contextlib.asynccontextmanager
async def connected(new, client=None):
    listener, client = await bound(new, socket.SOCK_STREAM), client or new()
    listener.listen()
    await client.connect(listener.getsockname())
    with (await listener.accept())[0] as server:
        yield client, server


def reset(own):
    own.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    own.close()


@on_both
async def test_shutting_down_both_directions_ends_a_waiting_read_and_that_of_the_peer(new):
    async def read_end(own):
        assert await own.recv(9) == b""

    async with connected(new) as (client, server), trio.open_nursery() as nursery:
        nursery.start_soon(read_end, client)
        nursery.start_soon(read_end, server)
        await trio.lowlevel.checkpoint()
        client.shutdown(socket.SHUT_RDWR)
        with fails_with(errno.EPIPE):
            await client.send(b"late")


@on_both
async def test_after_shutting_down_reads_what_has_arrived_is_read_and_sending_works(new):
    async with connected(new) as (client, server):
        await server.send(b"tea")
        assert await client.recv(9, socket.MSG_PEEK) == b"tea"
        client.shutdown(socket.SHUT_RD)
        assert [await client.recv(9), await client.recv(9)] == [b"tea", b""]
        await client.send(b"more")
        assert await server.recv(9) == b"more"


@on_both
async def test_linger_zero_resets_and_the_reset_is_reported_once(new):
    async with connected(new) as (client, server):
        reset(server)
        with fails_with(errno.ECONNRESET):
            await client.recv(9)
        assert await client.recv(9) == b""
        with fails_with(errno.EPIPE):
            await client.send(b"late")
        for method in (client.getpeername, functools.partial(client.shutdown, socket.SHUT_WR)):
            with fails_with(errno.ENOTCONN):
                method()


@on_both
async def test_closing_with_unread_data_resets_and_without_any_ends(new):
    async with connected(new) as (client, server):
        await client.send(b"unread")
        await server.recv(1, socket.MSG_PEEK)
        server.close()
        with fails_with(errno.ECONNRESET):
            await client.recv(9)
    async with connected(new) as (client, server):
        address = client.getpeername()
        server.close()
        assert (await client.recv(9), client.getpeername()) == (b"", address)


@on_both
async def test_a_connection_comes_from_the_port_that_was_bound(new):
    client = await bound(new, socket.SOCK_STREAM)
    address = client.getsockname()
    async with connected(new, client) as (_, server):
        assert client.getsockname() == server.getpeername() == address


@on_both
async def test_streams_have_all_ways_to_send_and_receive(new):
    async with connected(new) as (client, server):
        assert await client.sendmsg([b"ab", memoryview(b"cdef"), b"gh"]) == 8
        first, second = bytearray(2), bytearray(1)
        assert await server.recvfrom_into(first) == (2, None)
        assert (first, await server.recvmsg(1)) == (b"ab", (b"c", [], 0, None))
        assert await server.recvmsg_into([first, second]) == (3, [], 0, None)
        assert (first + second, await server.recv(0), await server.recvfrom(9)) == (b"def", b"", (b"gh", None))


@on_both
async def test_datagrams_have_all_ways_to_send_and_receive(new):
    one, other, buffer = await bound(new), await bound(new), bytearray(9)
    for _ in range(2):
        assert await one.sendmsg([b"t", b"ea"], [], 0, other.getsockname()) == 3
    assert await other.recv(9, socket.MSG_PEEK) == b"tea"
    assert other.is_readable()
    assert (await other.recvfrom_into(buffer), buffer[:3]) == ((3, one.getsockname()), b"tea")
    assert await other.recvmsg(2) == (b"te", [], socket.MSG_TRUNC, one.getsockname())
    assert not other.is_readable()


@on_both
async def test_connected_datagrams_to_a_closed_port_are_refused(new):
    with await bound(new) as closed:
        address = closed.getsockname()
    own = new(socket.SOCK_DGRAM)
    await own.connect(address)
    assert own.getsockname()[0] == HERE
    for _ in range(2):
        await own.send(b"anyone?")
        with fails_with(errno.ECONNREFUSED):
            await own.recv(9)


@on_both
async def test_sockets_that_are_not_ready_or_are_closed_say_so(new):
    stream, taken = new(), await bound(new, socket.SOCK_STREAM)
    assert stream.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM
    for number, act in [
        (errno.ENOTCONN, lambda: stream.recv(1)),
        (errno.EPIPE, lambda: stream.send(b"x")),
        (errno.EINVAL, stream.accept),
        (errno.EADDRINUSE, lambda: stream.bind(taken.getsockname())),
        (errno.ECONNREFUSED, lambda: new().connect(taken.getsockname())),
        (errno.EDESTADDRREQ, lambda: new(socket.SOCK_DGRAM).send(b"x")),
    ]:
        with fails_with(number):
            await act()
    stream.close()
    with fails_with(errno.EBADF):
        stream.getsockname()


@on_both
async def test_a_socket_of_the_standard_library_can_be_handed_to_trio(new):
    standard = socket.create_server((HERE, 0))
    assert (standard.family, standard.type) == (socket.AF_INET, socket.SOCK_STREAM)
    with trio.socket.from_stdlib_socket(standard) as listener:
        await (client := new()).connect(standard.getsockname())
        server, address = await listener.accept()
        server.close()
        assert address == client.getsockname()
    assert standard.fileno() == -1
