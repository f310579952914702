"""Handlers with each kind of type and call, and a web program with their routes."""

import enum
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, NamedTuple, TypedDict
from uuid import UUID

import trio
from fastapi import Depends, FastAPI, Header
from fastapi.responses import HTMLResponse
from pydantic import Base64Bytes, Field

from swimring import Channel, Request, Service, asgi
from swimring.recipes import KeyValue, Presence, Registry, Sets, SortedSets, Topics

shop = Service("shop")
counts = shop.own_keys(int, replicas=2)
prices = KeyValue("prices", int, replicas=2)
news = Topics("news", str, keep=5, replicas=2)
people = Presence("people", str)
registry = Registry("registry")
offered = [shop, prices, news, people, registry, Sets("tags", str, replicas=1), SortedSets("scores", str, replicas=1)]
ran = []
"""What the handlers of this process have done."""


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Point(NamedTuple):
    x: float
    y: float


ORIGIN = Point(0, 0)


class Address(TypedDict):
    town: str


@dataclass
class Receipt:
    id: UUID
    item: str
    price: Decimal
    at: datetime
    colour: Colour = Colour.RED
    where: Point = ORIGIN
    blob: bytes = b""
    to: Address | None = None
    parts: list["Receipt"] = field(default_factory=list)


@shop.error
class SoldOut(Exception):
    def __init__(self, item: str) -> None:
        super().__init__(item)
        self.item = item


@shop.on("buy")
async def buy(
    request: Request, item: str, n: Annotated[int, Field(ge=1, le=99)] = 1, colour: Colour = Colour.RED, user: str = ""
) -> Receipt:
    """Buy some of an item."""
    ran.append(("buy", user))
    if item == "none":
        raise SoldOut(item)
    return Receipt(UUID(int=n), item, Decimal("1.50") * n, datetime(2020, 1, 1, tzinfo=UTC), colour, blob=b"\xff\x00")


@shop.on("copy", idempotent=True)
async def copy(request: Request, receipt: Receipt) -> Receipt:
    ran.append(("copy", receipt))
    return receipt


@shop.on("reverse", idempotent=True)
async def reverse(request: Request, data: Base64Bytes) -> Base64Bytes:
    return data[::-1]


@shop.on("echo", idempotent=True)
async def echo(request: Request, value: Any = None, **more: int) -> Any:
    ran.append(("echo", value))
    return [value, more]


@shop.on("add", once=True)
async def add(request: Request, by: Annotated[int, Field(ge=0, le=99)] = 1, user: str = "") -> int:
    own = counts.of(request)
    own.state += by
    return own.state


@shop.on("count", idempotent=True)
async def count(request: Request) -> int:
    return counts.of(request).state


@shop.on("ticks")
async def ticks(request: Request, most: Annotated[int, Field(le=9)] = 2, at: Point = ORIGIN) -> AsyncIterator[Point]:
    """Yield points."""
    ran.append(("ticks", request.key))
    for number in range(most):
        yield Point(number, at.y)


@shop.on("chat")
async def chat(channel: Channel[str, str], times: int = 1, user: str = "") -> int:
    lines = 0
    try:
        async for line in channel:
            if line == "sold":
                raise SoldOut(line)
            await channel.send(f"{user}: {line * times}")
            lines += 1
    except trio.Cancelled:
        ran.append(("chat", "cancelled"))
        raise
    return lines


@shop.internal
@shop.on("wipe")
async def wipe(request: Request) -> None:
    ran.append(("wipe", None))


async def signed_in(x_user: Annotated[str, Header(max_length=40, pattern="^[a-z]*$")] = "guest") -> str:
    return x_user


def program_of(lifespan, *services, **arguments) -> FastAPI:
    program = FastAPI(lifespan=lifespan, separate_input_output_schemas=False)
    given = arguments.get("given") or {}
    routes = asgi.routes(*services, any_key="key" not in given, **arguments)
    program.include_router(routes, prefix="/api", dependencies=[*map(Depends, given.values())])
    return program


def make_web() -> FastAPI:
    return program_of(asgi.lifespan(*offered, cluster="shop"), *offered, given={"user": signed_in})


PAGE = """<!doctype html><html lang="en"><meta charset="utf-8"><title>Tea</title><link rel="icon" href="data:,">
<body style="font: 18px system-ui; margin: 2em">
<h1>Tea costs <output id="price">?</output></h1>
<p>Gaps: <output id="gaps">0</output>. News:</p>
<p id="news" style="font-size: 12px"></p>
<script type="module">
import { live } from "/api/live.js"
window.seen = { prices: [], news: [], gaps: 0 }
new EventSource("/api/prices/watch?key=tea").onmessage = event => seen.prices.push(price.textContent = +event.data || 0)
live(`/api/news/messages?${new URLSearchParams({ filters: '["tea/0", "tea/1", "tea/2"]', last: 5 })}`, item => {
  seen.news.push(item.payload)
  news.append(`${item.payload} `)
}, { missed: () => { gaps.textContent = ++seen.gaps }, problem: () => {} })
</script>
"""


def __getattr__(name):
    """Make ``web`` when a server asks for it: tests in this process make programs of their own."""
    if name != "web":
        raise AttributeError(name)
    web = make_web()
    web.get("/", response_class=HTMLResponse, include_in_schema=False)(lambda: PAGE)
    return web
