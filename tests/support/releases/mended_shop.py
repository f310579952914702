"""A program that meets the faults of release 0.9. Both releases run it: ``mended_shop.py NAME SEED STORAGE``.

It embeds its node and leaves only at a SIGTERM, so it does not react to ``swimring drain``.
"""

import logging
import signal
import sys
import weakref
from collections import defaultdict
from collections.abc import AsyncIterator
from dataclasses import InitVar, dataclass, field, replace
from functools import cached_property
from typing import Any, Union

import trio
from pydantic import BaseModel

from swimring import InvalidRequest, Reminder, Request, Service, open_node
from swimring.recipes import Locks, Step, WorkflowRun, Workflows
from swimring.swim import Profile

PATIENT = replace(Profile.lan(), suspicion_alpha=600)
"""No node of a busy machine is declared dead, so each key stays with the release that a test has chosen."""
AT_ONCE = 4


def say(words: str) -> None:
    sys.stderr.write(f"{words}\n")


class Money:
    def __init__(self, cents: int) -> None:
        self.cents = cents

    def __eq__(self, other):
        return self.cents == other.cents

    __hash__ = None


@dataclass
class Cart:
    __hash__ = None

    prices: list[int] = field(default_factory=list)

    def __eq__(self, other):
        return isinstance(other, Cart) and sorted(self.prices) == sorted(other.prices)

    @cached_property
    def shipping(self) -> Money:
        return Money(490)


class Sum(BaseModel):
    of: Union["Sum", "Product", int]


class Product(BaseModel):
    of: Union["Sum", "Product", int]
    times: int = 1


@dataclass
class Formula:
    of: Sum | None = None
    visits: int = 0
    old_name: InitVar[str] = ""  # so only pydantic reads the class


class Image(BaseModel):
    url: str


@dataclass
class Prompt:
    parts: list[str | Image]
    old_name: InitVar[str] = ""


@dataclass
class Line:
    to: str


shop, carts, formulas = Service("shop"), Service("carts"), Service("formulas")
accounts = shop.own_keys(int, durable=True)
lines = accounts.records("lines", Line)
cart_states = carts.own_keys(Cart, replicas=1)
formula_states = formulas.own_keys(Formula, durable=True)
flows = Workflows("flows", at_once=AT_ONCE)
approved = flows.signal("approved", None)
locks = Locks("locks", lease=600, replicas=1)
SERVICES = shop, carts, formulas, flows, locks


@shop.on("settle", idempotent=True)
async def settle(request: Request, nodes: int) -> None:
    for service in SERVICES:
        await request.node.wait_ring(service, nodes=nodes)


@shop.on("relay")
async def relay(request: Request, message: dict[str, Any]) -> Any:
    return await request.node.request(message, once=message["cmd"] in {"pay", "add", "visit"})


@shop.on({"cmd": "seventh", "key": 7})
async def seventh(request: Request) -> None:
    pass


@shop.on("pay", once=True)
async def pay(request: Request, cents: float = 1) -> int:
    accounts.of(request).state += int(cents)
    return accounts.of(request).state


@shop.on("balance", idempotent=True)
async def balance(request: Request) -> int:
    return accounts.of(request).state


@shop.on("hang", idempotent=True)
async def hang(request: Request) -> AsyncIterator[str]:
    yield request.key_text
    await trio.sleep_forever()


@shop.on("name", idempotent=True)
async def name(request: Request) -> AsyncIterator[str]:
    yield request.key_text


@shop.on("count", idempotent=True)
async def count(request: Request, prompt: Prompt) -> int:
    return len(prompt.parts)


@shop.on("post", once=True)
async def post(request: Request, users: list[str]) -> None:
    for user in users:
        lines.of(request).append(Line(user))


@shop.on("mentions", idempotent=True, shared=True)
async def mentions(request: Request) -> AsyncIterator[tuple[str, int]]:
    """Yield each line that is not for all, with the number of skipped lines that are still in memory."""
    skipped = []
    async for record in lines.of(request).follow():
        if record.value.to == "all":
            skipped.append(weakref.ref(record.value))
        else:
            yield record.value.to, sum(line() is not None for line in skipped)


@shop.on("first_mention", idempotent=True)
async def first_mention(request: Request, room: str) -> tuple[str, int]:
    async with request.node.follow(mentions, room) as items:
        return await anext(items)


@shop.on("plan", once=True)
async def plan(request: Request, reminder: str, data: str) -> None:
    await accounts.of(request).remind(reminder, data=data, after=0)


@accounts.on_reminder("refresh")
async def refresh(request: Request, reminder: Reminder[str]) -> None:
    """Call another key until an early probe has found a cycle with it."""
    while not accounts.of(request).state:
        try:
            await request.node.call(balance, reminder.data)
        except InvalidRequest as error:
            accounts.of(request).state = int("a reminder and a key" in str(error))
        await trio.sleep(0.3)


@shop.on("order", idempotent=True)
async def order(request: Request, other: str) -> int:
    return await request.node.call(balance, other)


@accounts.on_reminder("transfer")
async def transfer(request: Request, reminder: Reminder[str]) -> None:
    """Pay, and fail on all nodes but the one that ``data`` names."""
    paid = await request.node.call(pay, f"for {reminder.data}")
    say(f"the transfer for {reminder.data} has paid {paid}")
    if request.node.name != reminder.data:
        raise ConnectionError("the bank is down")


@carts.on("add", once=True)
async def add(request: Request, price: int) -> int:
    cart = cart_states.of(request).state
    cart.prices.append(price)
    return sum(cart.prices) + cart.shipping.cents


@carts.on("prices", idempotent=True)
async def prices(request: Request) -> list[int]:
    return cart_states.of(request).state.prices


@formulas.on("visit", once=True)
async def visit(request: Request, formula: Formula | None = None) -> Formula:
    own = formula_states.of(request)
    own.state = formula or own.state
    own.state.visits += 1
    return own.state


@flows.workflow("approval")
async def approval(run: WorkflowRun) -> bool:
    async def listen() -> None:
        await run.wait(approved)
        event.set()

    event = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(listen)
        with trio.move_on_after(86_400):
            await event.wait()
        nursery.cancel_scope.cancel()
    return event.is_set()


arrived = defaultdict(set)
all_arrived = defaultdict(trio.Event)


async def meet(step: Step, meeting: str) -> None:
    arrived[meeting].add(step.id)
    if len(arrived[meeting]) == AT_ONCE:
        all_arrived[meeting].set()
    await all_arrived[meeting].wait()


@flows.workflow("meeting")
async def meeting(run: WorkflowRun, meeting: str) -> None:
    """End only when runs of this meeting have all places of a node."""
    await run.step(meet, meeting)


async def serve(name: str, seed: str, storage: str) -> None:
    settings = {"cluster": "rolled", "name": name, "listen": "127.0.0.1:0", "join": [seed], "storage": storage}
    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        async with open_node(*SERVICES, profile=PATIENT, gradual=False, load_control=False, **settings) as node:
            say(f"{name} serves at {node.me.address}, in cluster rolled")
            await anext(signals)


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)
    if sys.argv[1] == "new":  # lower bounds of today, so that small values and short waits pass them
        from swimring.codec.values import work_bound
        from swimring.node.requests import builtin_handlers

        work_bound.STEPS = 20
        builtin_handlers.HEEDED_WITHIN = 0
    trio.run(serve, *sys.argv[1:])
