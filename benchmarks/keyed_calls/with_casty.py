"""Two nodes of casty, which both confirm each write, and a client.

Its states are immutable. So a cart of dataclasses gets frozen classes, and a pydantic model is held as JSON.
"""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from functools import cache

import casty

from benchmarks.chaos.fleet import free_addresses

from .states import STATES, count_of, incremented


@dataclass(frozen=True)
class Call(casty.Askable[int]):
    state: str
    writes: bool


@dataclass(frozen=True)
class Line:
    sku: str
    title: str
    quantity: int
    cents: int


@dataclass(frozen=True)
class Cart:
    customer: str
    count: int
    lines: tuple[Line, ...]


@casty.actor(initial=0, replicas=2, write="all")
async def number(context: casty.Context[int, Call]) -> None:
    async for call in context.inbox:
        if call.writes:
            await context.state.set(context.state.value + 1)
        call.reply_to.tell(context.state.value)


@casty.actor(initial=Cart("ada", 0, ()), replicas=2, write="all")
async def frozen_cart(context: casty.Context[Cart, Call]) -> None:
    async for call in context.inbox:
        cart = context.state.value
        if call.writes:
            lines = cart.lines or tuple(Line(**line) for line in STATES[call.state].fields["lines"])
            cart = replace(cart, count=cart.count + 1, lines=lines)
            await context.state.set(cart)
        call.reply_to.tell(cart.count)


@casty.actor(initial=b"", replicas=2, write="all")
async def json_cart(context: casty.Context[bytes, Call]) -> None:
    async for call in context.inbox:
        cart = STATES[call.state].load(context.state.value)
        if call.writes:
            await context.state.set(STATES[call.state].dump(incremented(cart)))
        call.reply_to.tell(count_of(cart))


ACTORS = {"int": number, "data1k": frozen_cart, "data30k": frozen_cart}


@asynccontextmanager
async def open_actors():
    @cache
    def find(state, key):
        return client.ref(ACTORS.get(state, json_cart), key)

    def read(state, key):
        return find(state, key).ask(Call(state, writes=False))

    def write(state, key):
        return find(state, key).ask(Call(state, writes=True))

    addresses = tuple(free_addresses(2))
    async with AsyncExitStack() as stack:
        for address in addresses:
            await stack.enter_async_context(casty.ActorSystem(cluster=casty.Cluster(bind=address, seeds=addresses[:1])))
        await asyncio.sleep(3)  # the nodes find each other
        client = await stack.enter_async_context(casty.Client(seeds=addresses))
        yield read, write, None
