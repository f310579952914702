"""The addresses of a host name are dialled in their order, and the attempts overlap."""

import errno
import math
import socket

import pytest
import trio

from swimring.identity import Address
from swimring.net import SocketNetwork

NAME = Address("shop.example", 1)
REFUSED = ConnectionRefusedError(errno.ECONNREFUSED, "refused")
NO_ROUTE = OSError(errno.EHOSTUNREACH, "no route")


class Scripted(SocketNetwork):
    """The name has one address for each pair of a delay and an error. Without an error, the address accepts."""

    def __init__(self, *script):
        self.script = script
        self.streams = {}

    async def resolve(self, address):
        return [Address("127.0.0.1", number) for number in range(len(self.script))]

    async def _dial(self, address):
        delay, error = self.script[address.port]
        with trio.CancelScope(shield=delay < math.inf):  # the kernel may finish a handshake beside a cancellation
            await trio.sleep(delay)
        if error:
            raise error
        near, far = socket.socketpair()
        far.close()
        self.streams[address.port] = trio.SocketStream(trio.socket.from_stdlib_socket(near))
        return self.streams[address.port]

    def still_open(self):
        return [number for number, stream in self.streams.items() if stream.socket.fileno() >= 0]


@pytest.mark.parametrize(
    ("script", "winner", "seconds"),
    [
        ([(0.1, None), (0, None)], 0, 0.1),
        ([(math.inf, None), (0, None)], 1, 0.25),
        ([(math.inf, None), (math.inf, None), (0, None)], 2, 0.5),
        ([(0, REFUSED), (0, None)], 1, 0),
        ([(3, None), (0, REFUSED)], 0, 3),
        ([(0.3, None), (0.1, None)], 0, 0.35),
    ],
    ids=["quick first", "silent first", "two silent", "refusing first", "slow first", "both accept"],
)
async def test_the_first_connection_wins_and_no_other_stays_open(autojump_clock, script, winner, seconds):
    network = Scripted(*script)
    async with await network.connect(NAME) as stream:
        assert stream is network.streams[winner]
        assert network.still_open() == [winner]
    assert trio.current_time() == pytest.approx(seconds)


async def test_the_error_is_that_of_the_last_address_whichever_fails_first(autojump_clock):
    with pytest.raises(ConnectionRefusedError):
        await Scripted((1, NO_ROUTE), (0, REFUSED)).connect(NAME)


async def test_a_cancelled_dial_leaves_no_connection(autojump_clock):
    network = Scripted((0.4, None), (math.inf, None))
    with trio.move_on_after(0.3) as scope:
        await network.connect(NAME)
    assert scope.cancelled_caught
    assert (list(network.streams), network.still_open()) == ([0], [])
