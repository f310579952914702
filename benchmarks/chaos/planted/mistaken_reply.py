"""A client with one connection, on Trio's sockets. The bug: it keeps the connection after it gave up a request."""

import contextlib
import itertools

import pytest
import trio


async def serve_squares(*, task_status):
    async def answer(stream):
        with contextlib.suppress(trio.BrokenResourceError):
            while request := await stream.receive_some(1):
                await stream.send_all(bytes([request[0] ** 2]))

    await trio.serve_tcp(answer, 7000, task_status=task_status)


class Client:
    def __init__(self, form):
        self._form = form
        self._stream = None

    async def square(self, number):
        """Return the square, or None if the server does not answer within two seconds."""
        with contextlib.suppress(OSError, trio.BrokenResourceError), trio.move_on_after(2) as patience:
            self._stream = self._stream or await trio.open_tcp_stream("squares", 7000)
            await self._stream.send_all(bytes([number]))
            if reply := await self._stream.receive_some(1):
                return reply[0]
        if self._stream is not None and not (self._form == "planted" and patience.cancelled_caught):
            await self._stream.aclose()
            self._stream = None
        return None


async def ask(answered, form):
    client = Client(form)
    for number in itertools.cycle(range(16)):
        if (square := await client.square(number)) is not None:
            assert square == number**2
            answered.append(number)
        await trio.sleep(0.25)


@pytest.mark.parametrize("form", ["planted", "mended"])
async def test_each_reply_belongs_to_its_request(cluster, form):
    answered = []
    await cluster.run("squares", serve_squares)
    await cluster.run("client", ask, answered, form)
    await cluster.random_faults(30)
    await trio.sleep(5)
    assert answered
