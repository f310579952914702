"""Each kind of call, as a function that delivers the numbers of `PIECES` once and in order."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import trio

from swimring import Channel, Node, Reply, Request, Service
from swimring.recipes import Locked, Locks, Topics

PIECES = [0, 1, 2, 3]
USES = trio.lowlevel.RunVar("uses")
"""All uses of one simulation. A handler finds its own by the number in its message."""

stateless, in_memory, durable = Service("stateless"), Service("memory"), Service("durable")
locks, topics = Locks("locks", replicas=1), Topics("topics", int)
SERVICES = stateless, in_memory, durable, locks, topics


@dataclass(kw_only=True)
class Use:
    """One use of a kind of call: its parameters, and what its two sides have seen."""

    number: int
    keys: list[str]
    owner: Node
    size: int
    write_takes: float
    read_takes: float
    began: float
    ended: float = 0.0
    error: Exception | None = None
    delivered: list = field(default_factory=list)
    handlers: Counter = field(default_factory=Counter)
    has_begun: trio.Event = field(default_factory=trio.Event)

    @property
    def arguments(self):
        return self.keys[0], self.number

    def block(self, piece):
        return bytes([piece]) * self.size

    async def write(self, send):
        for piece in PIECES:
            await trio.sleep(self.write_takes)
            await send(self.block(piece))

    async def blocks(self):
        for piece in PIECES:
            await trio.sleep(self.write_takes)
            yield self.block(piece)

    async def read(self, chunks):
        rest = b""
        async for chunk in chunks:
            rest += chunk
            while len(rest) >= self.size:
                block, rest = rest[: self.size], rest[self.size :]
                await trio.sleep(self.read_takes)
                self.delivered.append(block[0] if block == self.block(block[0]) else "damaged")
        if rest:
            self.delivered.append("incomplete")


@contextmanager
def handler_of(number):
    use = USES.get()[number]
    use.handlers["begun"] += 1
    use.has_begun.set()
    try:
        yield use
        use.handlers["returned"] += 1
    finally:
        use.handlers["ended"] += 1


@dataclass(frozen=True)
class Kind:
    run: object
    service: object = stateless
    handlers: int = 1
    """How many handlers one use runs. Those of recipes are not counted."""
    is_forwarded: bool = False


@stateless.on("echo")
async def echo(request: Request, number: int, data: bytes) -> bytes:
    with handler_of(number) as use:
        await trio.sleep(len(PIECES) * use.read_takes)
        return data


async def call(caller, use):
    use.delivered += await caller.call(echo, *use.arguments, bytes(PIECES))


async def call_many(caller, use):
    results = await caller.call_many(echo, use.keys, use.number, b"x")
    for piece, key in enumerate(use.keys):
        if results[key].error is not None:
            raise results[key].error
        use.delivered.append(piece)


async def large_calls(caller, use):
    """Together they exceed the credit for messages, so the last one waits to be sent."""

    async def call_with(data):
        assert await caller.call(echo, *use.arguments, data) == data

    async with trio.open_nursery() as nursery:
        for filler in range(5):
            nursery.start_soon(call_with, bytes([filler]) * 900_000)
    use.delivered += PIECES


@stateless.on("hang")
async def hang(request: Request, number: int) -> None:
    with handler_of(number) as use:
        use.handlers["returned"] += 1
        try:
            await trio.sleep_forever()
        finally:
            use.delivered += PIECES[2:]


async def cancelled_call(caller, use):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(caller.call, hang, *use.arguments)
        await use.has_begun.wait()
        await trio.sleep(use.write_takes)
        use.delivered += PIECES[:2]
        nursery.cancel_scope.cancel()


def keyed_kinds(service, **options):
    """Return a call with ``once=True`` and a series of casts, to keys with state."""
    counters = service.own_keys(int, **{"replicas": 0} | options)

    @service.on("add", once=True, cancellable=True)
    async def add(request: Request, number: int) -> int:
        await trio.sleep(USES.get()[number].read_takes)
        counters.of(request).state += 1
        return counters.of(request).state

    @service.on("note", once=False)
    async def note(request: Request, number: int, piece: int) -> None:
        with handler_of(number) as use:
            is_next = counters.of(request).state == number * len(PIECES) + piece
            counters.of(request).state += 1
            use.delivered.append(piece if is_next else f"{piece} out of order")

    async def once(caller, use):
        assert await caller.call(add, *use.arguments) == use.number + 1
        use.delivered += PIECES

    async def casts(caller, use):
        message = {"ns": service.name, "cmd": "note", "key": use.keys[0], "number": use.number}
        for piece in PIECES:
            await caller.cast({**message, "piece": piece})
            await trio.sleep(min(use.write_takes / 4, 0.01))

    return once, casts


once, casts = keyed_kinds(in_memory)
durable_once, durable_casts = keyed_kinds(durable, durable=True)


@stateless.on("produce")
async def produce(request: Request, number: int) -> AsyncIterator[bytes]:
    with handler_of(number) as use:
        for piece in PIECES:
            await trio.sleep(use.write_takes)
            yield use.block(piece)


async def items(caller, use):
    async with caller.open(produce, *use.arguments) as blocks:
        await use.read(blocks)


async def follow(caller, use):
    async with caller.follow(produce, *use.arguments) as blocks:
        await use.read(blocks)
        if blocks.gaps:
            raise ConnectionError("the stream reports a gap")


@stateless.on("transfer")
async def transfer(request: Request, number: int) -> None:
    with handler_of(number) as use:
        if "up" in request.streams:
            await use.read(request.streams["up"])
        else:
            await use.write(request.streams["down"].send)


async def upload(caller, use):
    await caller.call(transfer.with_streams(up=use.blocks()), *use.arguments)


async def download(caller, use):
    async with caller.open(transfer.with_streams(down=None), *use.arguments) as opened:
        await use.read(opened.streams["down"])
        await opened.result()


@stateless.on("reflect")
async def reflect(channel: Channel[bytes, bytes], number: int) -> None:
    with handler_of(number):
        async for block in channel:
            await channel.send(block)


async def channel(caller, use):
    async with caller.open(reflect, *use.arguments) as opened:
        await use.write(opened.send)
        await opened.send_eof()
        await use.read(opened)
        await opened.result()


@stateless.on("reply_with_source")
async def reply_with_source(request: Request, number: int) -> Reply[None]:
    with handler_of(number) as use:
        return Reply(None, {"down": use.blocks()})


async def reply_download(caller, use):
    async with caller.open(reply_with_source, *use.arguments) as opened:
        await use.read((await opened.result()).streams["down"])


def reply_upload_to(service):
    @service.on("reply_with_function")
    async def reply_with_function(request: Request, number: int) -> Reply[None]:
        async def store(stream):
            with handler_of(number) as use:
                await use.read(stream)
                await trio.sleep(use.read_takes)

        return Reply(None, {"up": store})

    async def reply_upload(caller, use):
        async with caller.open(reply_with_function, *use.arguments) as opened:
            await use.write((await opened.result()).streams["up"].send)

    return reply_upload


async def held_lock(caller, use):
    async with locks.hold(caller, use.keys[0], wait=False):
        for piece in PIECES:
            await trio.sleep(use.write_takes)
            try:
                async with locks.hold(use.owner, use.keys[0], wait=False):
                    use.delivered.append("a second holder")
            except Locked:
                use.delivered.append(piece)


async def awaited_lock(caller, use):
    async def wait_for_lock(waiter, pieces):
        async with locks.hold(waiter, use.keys[0]):
            use.delivered += pieces

    async with trio.open_nursery() as nursery, locks.hold(use.owner, use.keys[0]):
        nursery.start_soon(wait_for_lock, caller, PIECES[:2])
        await trio.sleep(2)
        nursery.start_soon(wait_for_lock, use.owner, PIECES[2:])
        await trio.sleep(len(PIECES) * use.write_takes)


async def subscription(caller, use):
    async with topics.subscribe(caller, use.keys[0]) as messages:
        for piece in PIECES:
            await trio.sleep(use.write_takes)
            await topics.publish(use.owner if piece % 2 else caller, use.keys[0], piece)
            use.delivered.append((await anext(messages)).payload)


KINDS = {
    "call": Kind(call),
    "call_many": Kind(call_many, handlers=len(PIECES)),
    "large_calls": Kind(large_calls, handlers=5),
    "cancelled_call": Kind(cancelled_call),
    "once": Kind(once, in_memory, handlers=0),
    "casts": Kind(casts, in_memory, handlers=len(PIECES)),
    "durable_once": Kind(durable_once, durable, handlers=0),
    "durable_casts": Kind(durable_casts, durable, handlers=len(PIECES)),
    "durable_reply_upload": Kind(reply_upload_to(durable), durable),
    "forwarded_call": Kind(call, is_forwarded=True),
    "forwarded_casts": Kind(casts, in_memory, handlers=len(PIECES), is_forwarded=True),
    "items": Kind(items),
    "follow": Kind(follow),
    "upload": Kind(upload),
    "download": Kind(download),
    "channel": Kind(channel),
    "reply_download": Kind(reply_download),
    "reply_upload": Kind(reply_upload_to(stateless)),
    "held_lock": Kind(held_lock, locks, handlers=0),
    "awaited_lock": Kind(awaited_lock, locks, handlers=0),
    "subscription": Kind(subscription, topics, handlers=0),
}
