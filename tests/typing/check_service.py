"""The public face of a service as mypy --strict and pyright strict see it: what passes, and what must not.

Checked, not run. Each `type: ignore` marks a wrong use: both checkers complain about one they do not need.
"""
# pyright: reportUnnecessaryTypeIgnoreComment=true

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, assert_type

from swimring.service import (
    Answer,
    Caller,
    CallNext,
    Channel,
    Endpoint,
    NodeView,
    OpenChannel,
    Request,
    Resource,
    Service,
    WithStreams,
)

if TYPE_CHECKING:
    from pathlib import Path

app = Service("hello")


@dataclass(frozen=True, slots=True)
class Person:
    name: str


@app.on({"cmd": "greet"}, idempotent=True)
async def greet(request: Request, name: str, *, excited: bool = False) -> str:
    return f"hello {name}{'!' * excited} from {request.node.name}"


@app.on("find")
async def find(request: Request, /, person: Person, **limits: int) -> list[Person] | None:
    return [person] if limits else None


@app.on("one")
async def find_one(request: Request, _person: Person, /) -> int:
    return 1


@app.default
async def rest(request: Request) -> None:
    return None


async def calls(node: Caller) -> None:
    assert_type(await node.call(greet, "k1", "World"), str)
    assert_type(await node.call(greet, b"k1", name="World", excited=True), str)
    assert_type(await node.call(greet, None, "World"), str)
    assert_type(await node.call(find, "k1", Person("Ada"), most=3), list[Person] | None)
    await node.call(rest, "k1")
    await node.cast({"ns": "hello", "cmd": "greet", "name": "World"})
    await node.request({"ns": "hello", "cmd": "greet", "name": "World"}, idempotent=True)


@app.on("talk")
async def talk(channel: Channel[str, int], topic: str) -> bool:
    async for text in channel:
        await channel.send(len(text))
    return bool(topic)


async def channels(node: Caller) -> None:
    async with node.open(talk, "k1", "news") as channel:
        assert_type(channel, OpenChannel[str, int, bool])
        await channel.send("hello")
        await channel.send(5)  # type: ignore[arg-type]
        assert_type(await anext(channel), int)
        assert_type(await channel.result(), bool)
    node.open(talk, "k1", 5)  # type: ignore[call-overload]


async def wrong_calls(node: Caller) -> None:
    await node.call(greet, "k1")  # type: ignore[call-arg]
    await node.call(greet, "k1", 5)  # type: ignore[arg-type]
    await node.call(greet, 0.5, "World")  # type: ignore[arg-type]
    await node.call(greet, "k1", "World", True)  # type: ignore[call-arg]
    await node.call(greet, "k1", "World", loud=True)  # type: ignore[call-arg]
    await node.call(greet, "k1", "World", excited=1)  # type: ignore[arg-type]
    await node.call(find, "k1", Person("Ada"), most="3")  # type: ignore[arg-type]
    await node.cast("greet")  # type: ignore[arg-type]


async def a_handler_asks_and_tells_everybody(request: Request) -> None:
    await request.node.broadcast("deploy", {"version": 2})
    async with request.node.query("disk", {"path": "/"}, service="shop", tags={"role": "db"}) as answers:
        async for answer in answers:
            assert_type(answer, Answer)
        assert_type(answers.unanswered, Collection[str])
    await request.node.broadcast(5)  # type: ignore[arg-type]
    request.node.query("disk", "/")  # type: ignore[arg-type]


async def in_a_unit_test(node: NodeView) -> None:
    request = Request(node=node, key="k1")
    assert_type(await greet(request, "World", excited=True), str)
    await greet(request)  # type: ignore[call-arg]
    await greet("World")  # type: ignore[arg-type,call-arg]
    request.key = "k2"  # type: ignore[misc]


@app.health_check(every=5)
async def disk_has_room(node: NodeView) -> None:
    await node.store.names()


async def checks_are_plain_functions(node: NodeView) -> None:
    assert_type(await disk_has_room(node), None)
    await disk_has_room()  # type: ignore[call-arg]


@app.gauge
def open_baskets(node: NodeView) -> int:
    return len(node.name)


def gauges_are_plain_functions(node: NodeView) -> None:
    assert_type(open_baskets(node), int)


class Stock:
    async def take(self, item: str) -> int:
        return len(item)


class FakeStock(Stock): ...


@app.resource
@asynccontextmanager
async def stock(node: NodeView) -> AsyncGenerator[Stock]:
    yield Stock()


@asynccontextmanager
async def open_fake_stock(node: NodeView) -> AsyncGenerator[FakeStock]:
    yield FakeStock()


@asynccontextmanager
async def open_number(node: NodeView) -> AsyncGenerator[int]:
    yield 1


async def resources_have_the_type_that_is_opened(request: Request) -> None:
    assert_type(stock.of(request), Stock)
    assert_type(stock.of(request.node), Stock)
    assert_type(stock.find(request.node), Stock | None)
    stock.opened_by(open_fake_stock)
    stock.opened_by(open_number)  # type: ignore[arg-type]
    assert_type(Service("reports").resource(stock), Resource[Stock])


@Service("shelves").own_keys(int, replicas=0).resource
@asynccontextmanager
async def shelf(request: Request) -> AsyncGenerator[Stock]:
    yield Stock()


async def resources_of_keys_have_the_type_that_is_opened(request: Request) -> None:
    assert_type(shelf.of(request), Stock)
    shelf.opened_by(open_number)  # type: ignore[arg-type]


@app.middleware
async def guard(request: Request, call_next: CallNext) -> object:
    return None if call_next.is_stream else await call_next(request)


def wrong_middleware() -> None:
    @app.middleware  # type: ignore[type-var]
    async def lonely(request: Request) -> object: ...


def wrong_checks() -> None:
    @app.health_check(every=5)  # type: ignore[type-var]
    def sync(node: NodeView) -> None: ...

    @app.health_check(every=5)  # type: ignore[type-var]
    async def with_a_request(request: Request) -> None: ...

    app.health_check()  # type: ignore[call-arg]
    app.health_check(5)  # type: ignore[call-arg]


def wrong_gauges() -> None:
    @app.gauge  # type: ignore[type-var]
    async def waits(node: NodeView) -> int:
        return 1

    @app.gauge  # type: ignore[type-var]
    def text(node: NodeView) -> str:
        return node.name


def streams(path: Path) -> None:
    takes_a_call_with_streams(find_one.with_streams(file=path, log=b"abc", talk=None))
    takes_a_call_with_streams(greet.with_streams(file=path))  # type: ignore[arg-type]
    greet.with_streams(file=5)  # type: ignore[arg-type]


def takes_a_call_with_streams(call: WithStreams[Endpoint[[Person], int]]) -> None:
    assert_type(call.endpoint, Endpoint[[Person], int])
    assert_type(call.endpoint.load_result(5), int)


def wrong_handlers() -> None:
    @app.on("sync")  # type: ignore[arg-type]
    def sync(request: Request) -> str:
        return ""

    @app.on("nothing")  # type: ignore[arg-type]
    async def nothing() -> str:
        return ""

    @app.on("requestless")  # type: ignore[arg-type]
    async def requestless(name: str) -> str:
        return name

    app.on(5)  # type: ignore[arg-type]
    app.on("x", True)  # type: ignore[call-arg]
