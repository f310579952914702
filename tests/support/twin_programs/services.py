"""The far side in each of its remote forms, a proxy in front of it, and a handler that leaves blocks open."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from swimring import Channel, Reply, Request, Service, as_trio

from .history import Item
from .program import tenant

app = Service("far")
proxy = Service("proxy")
calls = app.own_keys(int, keys=re.compile("^state"), replicas=1, budget=60)


@app.resource
@asynccontextmanager
async def programs(node):
    """The programs by their keys. A run fills it."""
    yield {}


@app.middleware
async def sign_in(request, call_next):
    assert tenant.get() is None, "a call begins with the context of another"
    tenant.set(request.key)
    return await call_next(request)


async def _begin(request):
    program = programs.of(request)[request.key]
    if program.plan.has_state:
        own = calls.of(request)
        own.state += 1
        await own.checkpoint()
    return program


@app.on("count", idempotent=True)
async def count(request: Request) -> int:
    return calls.of(request).state


@app.on("channel")
async def with_channel(channel: Channel[Item, Item]) -> str:
    program = await _begin(channel.request)
    return await program.serve(as_trio(channel))


@app.on("yields")
async def with_yield(request: Request) -> AsyncIterator[Item]:
    program = await _begin(request)
    async with program.serving():
        for number, send in enumerate(program.plan.down.senders[0]):
            await trio.sleep(send.pause)
            with program.down.sending(0, number) as item:
                yield item


@app.on("named")
async def with_named_stream(request: Request) -> str:
    program = await _begin(request)
    return await program.serve(as_trio(request.streams["both"].objects(Item)))


@app.on("reply")
async def with_reply(request: Request) -> Reply[None]:
    program = await _begin(request)
    return Reply(None, {"both": lambda stream: program.serve(as_trio(stream.objects(Item)))})


@proxy.on("yields")
async def relay_items(request: Request) -> AsyncIterator[Item]:
    async with request.node.open(with_yield, request.key) as items:
        async for item in items:
            yield item


@proxy.on("channel")
async def relay_channel(channel: Channel[Item, Item]) -> str:
    async with channel.request.node.open(with_channel, channel.request.key) as call:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_pump, channel, call)
            nursery.start_soon(_pump, call, channel)
        return await call.result()


async def _pump(source, sink):
    async for item in source:
        await sink.send(item)
    await sink.send_eof()


async def _inside_scope():
    with trio.move_on_after(0.3):
        yield


async def _inside_nursery():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep_forever)
        yield


LEAKS = {"scope": _inside_scope, "nursery": _inside_nursery}


@app.on("plain", idempotent=True)
async def plain(request: Request, pause: float, leak: str | None = None) -> str:
    if leak is not None:
        await anext(LEAKS[leak]())
    if pause:
        await trio.sleep(pause)
    return tenant.get()
