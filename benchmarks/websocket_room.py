"""What a room of WebSockets costs under ``swimring run --http``, beside uvicorn with uvloop and websockets.

    uvicorn   one process, whose route of FastAPI loops over the sockets
    loop      the same route in one node
    shared    the same with --websocket-compression shared
    feed      the guests' node follows a key of a second node once, and each guest has a task
    topics    each guest has a subscription to a topic of a second node
    bridge    each guest has a channel to a key of a second node

One guest sends JSON with random numbers, and all read it before the next message, so nothing is skipped or batched.
Guests offer compression, as browsers do. Each room gets new processes, and a figure is their sum. The processor time is
the median of the messages. The bytes are those of the frames, without TCP. The memory is taken after the messages of a
size, and lacks the kernel's buffers.

Run it on a quiet machine. A figure includes all that the server does while the guests read. On a busy machine they read
slowly, and the pings, which begin 13 s after a handshake, then add up to a third to the time of a short message.
"""

# ruff: noqa: T201 - a program that prints
import argparse
import json
import random
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from functools import partial
from statistics import median

import trio
from fastapi import FastAPI, WebSocket

from benchmarks.http_door.__main__ import PATIENCE, System, free_port, running
from swimring import Channel, Request, Service, asgi
from swimring.net import raise_descriptor_limit
from swimring.recipes import Topics
from tests.support.web.websocket_client import upgrade

ROOMS = "uvicorn", "loop", "shared", "feed", "topics", "bridge"
SIZES = 100, 1000
MODULE = "benchmarks.websocket_room"
KEY = "room"
GREETING = "welcome"

# --------------------------------------------------------------------------------------------------------- the servers


class Board:
    """The newest text of the one room that a process serves."""

    def __init__(self):
        self._text = GREETING
        self._changed = trio.Event()

    async def put(self, text):
        self._text = text
        self._changed.set()
        self._changed = trio.Event()

    async def show(self, send):
        while True:
            changed = self._changed
            await send(self._text)
            await changed.wait()


app = Service("room")
texts = app.own_keys(str, one_at_a_time=False, replicas=0)
lines = Topics("lines", str)
services = app, lines
web = FastAPI()
board = Board()
sockets = []


async def converse(show, incoming, take):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(show)
        async for text in incoming:
            await take(text)
        nursery.cancel_scope.cancel()


@app.on("say", once=False)
async def say(request: Request, text: str) -> None:
    own = texts.of(request)
    async with own.turn():
        own.state = text


@app.on("watch", idempotent=True, shared=True)
async def watch(request: Request) -> AsyncIterator[str]:
    async for text in texts.of(request).changes():
        if text:
            yield text


@app.on("attend")
async def attend(channel: Channel[str, str]) -> None:
    await converse(partial(board.show, channel.send), channel, board.put)


@web.websocket("/uvicorn")
@web.websocket("/loop")
@web.websocket("/shared")
async def loop(socket: WebSocket) -> None:
    await socket.accept()
    sockets.append(socket)
    await socket.send_text(GREETING)
    async for text in socket.iter_text():
        for receiver in sockets:
            await receiver.send_text(text)


@web.websocket("/feed")
async def feed(socket: WebSocket) -> None:
    async def follow():
        async with mesh.follow(watch, KEY) as news:
            async for text in news:
                await board.put(text)

    mesh = await asgi.mesh(socket)
    if not sockets:
        mesh.detach(follow)
    sockets.append(socket)
    await socket.accept()
    await converse(partial(board.show, socket.send_text), socket.iter_text(), partial(mesh.call, say, KEY))


@web.websocket("/topics")
async def topics(socket: WebSocket) -> None:
    async def show():
        async with lines.subscribe(mesh, KEY) as messages:
            await socket.send_text(GREETING)
            async for message in messages:
                await socket.send_text(message.payload)

    mesh = await asgi.mesh(socket)
    await socket.accept()
    await converse(show, socket.iter_text(), partial(lines.publish, mesh, KEY))


@web.websocket("/bridge")
async def bridge(socket: WebSocket) -> None:
    async def show():
        async for text in call:
            await socket.send_text(text)

    mesh = await asgi.mesh(socket)
    await socket.accept()
    async with mesh.open(attend, KEY) as call:
        await converse(show, socket.iter_text(), call.send)


# ----------------------------------------------------------------------------------------------------- the measurement


class CountedStream:
    """A guest's connection, which counts the bytes that it receives."""

    def __init__(self, stream):
        self._stream = stream
        self.send_all = stream.send_all
        self.received = 0

    async def receive_some(self, size=None):
        data = await self._stream.receive_some(size)
        self.received += len(data)
        return data


async def connect(port):
    with trio.fail_after(PATIENCE):
        while True:
            with suppress(OSError):
                return await trio.open_tcp_stream("127.0.0.1", int(port))
            await trio.sleep(0.2)


async def start(stack, room):
    def run(command):
        return stack.enter_context(running(sys.executable, "-m", *command.split()))

    port = free_port()
    if room == "uvicorn":
        return System(port, run(f"uvicorn {MODULE}:web --port {port} --loop uvloop --ws websockets-sansio"))
    node = f"swimring run {MODULE}:services --cluster room{port} --admin off --profile wan"
    server = f"{node} --listen 127.0.0.1:0 --http {port} --web {MODULE}:web"
    if room == "loop":
        return System(port, run(server))
    if room == "shared":
        return System(port, run(f"{server} --websocket-compression shared"))
    seed = free_port()
    owner = run(f"{node} --listen 127.0.0.1:{seed}")
    await (await connect(seed)).aclose()
    return System(port, owner, run(f"{server} --join 127.0.0.1:{seed} --weight 0"))


def draw_text(rng, size):
    moves = [{name: rng.randrange(10**5) for name in ("player", "x", "y")} for _ in range(size // 25)]
    return json.dumps(moves)[:size]


async def measure(room, options):
    """Print a row for each size of message."""

    async def admit():
        stream = stack.push_async_exit(await connect(system.port))
        guest = await upgrade(CountedStream(stream), f"/{room}", compress=not options.no_compression)
        assert await guest.receive() == GREETING
        return guest

    async def broadcast(text):
        """Return the µs and the bytes for one guest."""
        seconds, received = system.processor_time(), speaker.stream.received
        await speaker.send(text)
        for guest in guests:
            assert await guest.receive() == text
        return 1e6 * (system.processor_time() - seconds) / len(guests), speaker.stream.received - received

    rng = random.Random(0)
    async with AsyncExitStack() as stack:
        system = await start(stack, room)
        speaker = await admit()
        memory = system.memory()
        guests = [speaker] + [await admit() for _ in range(options.guests - 1)]
        for size in SIZES:
            costs = [await broadcast(draw_text(rng, size)) for _ in range(options.messages)]
            time, wire = map(median, zip(*costs, strict=True))
            kib = (system.memory() - memory) / len(guests)
            print(f"{room:8} {size:6} {time:14.0f} {wire:18.0f} {kib:16.0f}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--room", action="append", choices=ROOMS)
    parser.add_argument("--guests", type=int, default=1000)
    parser.add_argument("--messages", type=int, default=21)
    parser.add_argument("--no-compression", action="store_true")
    options = parser.parse_args()
    raise_descriptor_limit()
    print("room      bytes  µs for a guest  bytes on the wire  KiB for a guest")
    for room in options.room or ROOMS:
        trio.run(measure, room, options)


if __name__ == "__main__":
    main()
