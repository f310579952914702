"""The interface of a program, and the fakes and the protocol that several programs use."""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import trio

BROKEN = (OSError, trio.BrokenResourceError, trio.TooSlowError)
BUGS = {}
"""By name, the functions ``start(cluster, *, mended)`` that start a program and return its `Program`."""


@dataclass(frozen=True)
class Program:
    act: Callable
    """``act(node, number)`` makes one call. A program without nodes gets None as its node."""
    check: Callable
    """``check(node, done)`` asserts the promise. ``done`` has the result of each acknowledged call by its number."""
    catches_up_in: float = 0
    """Seconds that its work in the background needs after random faults."""
    plain_calls: Sequence[int] = (0, 1)
    plain_sleep: float = 1


def bug(start):
    BUGS[start.__name__] = start
    return start


async def outside(effect, *args):
    """Use a fake of another system, which is 5 ms away."""
    await trio.sleep(0.005)
    result = effect(*args)
    await trio.sleep(0.005)
    return result


async def write(disk, name, value):
    """Make a synced write to a disk that is a dict."""
    await trio.sleep(0.002)
    disk[name] = value


async def _receive(stream):
    line = b""
    while not line.endswith(b"\n"):
        if not (more := await stream.receive_some()):
            raise trio.BrokenResourceError
        line += more
    return json.loads(line)


async def ask(host, *message, within=2):
    """Send a request on a connection of its own, and return the reply."""
    with trio.fail_after(within), trio.socket.socket() as socket:
        await socket.connect((host, 80))
        stream = trio.SocketStream(socket)
        await stream.send_all(f"{json.dumps(message)}\n".encode())
        return await _receive(stream)


async def keep_asking(host, *message, within=2, interval=1):
    while True:
        with suppress(*BROKEN):
            return await ask(host, *message, within=within)
        await trio.sleep(interval)


async def serve(answer, task_status=trio.TASK_STATUS_IGNORED):
    async def serve_one(stream):
        with suppress(*BROKEN):
            request = await _receive(stream)
            reply = await answer(*request)
            await stream.send_all(f"{json.dumps(reply)}\n".encode())

    await trio.serve_tcp(serve_one, 80, host="0.0.0.0", task_status=task_status)
