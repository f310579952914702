"""Time the calls of large durable states beside the last release: ``python -m benchmarks.large_states``.

The method is that of `ordinary_costs`: each version is a real node with SQLite, the two processes take turns, and the
least processor time counts. A round is the mean of some calls, so that it includes work which only some of them do.
A client or an HTTP client runs in the node's process, and its time counts too.
"""

# ruff: noqa: T201 - a program that prints, and measures time
import argparse
import enum
import gc
import logging
import socket
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from inspect import signature
from itertools import count
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID

import httpx
import trio
from fastapi import FastAPI
from pydantic import BaseModel, Field, field_validator, model_validator

from benchmarks.ordinary_costs import measure
from swimring import Request, Service, asgi, open_node
from swimring.asgi.server.web_server import open_web_server
from swimring.client import connect

NOON = datetime(2026, 3, 2, 12, tzinfo=UTC)

# --------------------------------------------------------------------------------------------------------- the states


@dataclass
class Seat:
    status: Literal["free", "held", "sold"] = "free"
    hold: str | None = None


@dataclass
class CheckedSeat(Seat):
    def __post_init__(self):
        if self.status == "held" and self.hold is None:
            raise ValueError("a held seat has a hold")


@dataclass
class Concert:
    owner: str
    seats: dict[int, Seat]


@dataclass
class CheckedConcert:
    owner: str
    seats: dict[int, CheckedSeat]


def hold(concert, number):
    seat = concert.seats[number * 37 % 5000]
    seat.status, seat.hold = "held", f"hold {number}"


def hold_all(concert, number):
    for seat in concert.seats.values():
        seat.hold = str(number)


class Order(BaseModel):
    id: UUID
    price: Decimal
    placed: datetime
    count: int


class CheckedOrder(Order):
    @field_validator("count")
    @classmethod
    def is_positive(cls, count):
        assert count > 0
        return count


class Book(BaseModel):
    owner: str
    orders: list[Order]


class CheckedBook(BaseModel):
    owner: str
    orders: list[CheckedOrder]


def orders(kind):
    return [
        kind(id=UUID(int=number), price=Decimal(number).scaleb(-2), placed=NOON + timedelta(hours=number), count=1)
        for number in range(1000)
    ]


def add_one(book, number):
    book.orders[number * 37 % 1000].count += 1


def add_to_all(book, _number):
    for order in book.orders:
        order.count += 1


@dataclass
class Line:
    sku: str
    count: int


def renew_lines(lines, number):
    lines[:] = [Line("s", number + place) for place in range(3000)]


def renew_rows(rows, number):
    rows[:] = [[number + place * 0.5] * 20 for place in range(500)]


class Stage(enum.Enum):
    OPEN = "open"
    DONE = "done"


class Card(BaseModel):
    title: Annotated[str, Field(max_length=200)]
    stage: Stage = Stage.OPEN
    labels: set[str] = set()
    due: date | None = None


class Board(BaseModel):
    """Enums, and a validator of the whole state."""

    owner: str
    cards: dict[int, Card]

    @model_validator(mode="after")
    def has_few_cards(self):
        assert len(self.cards) < 5000
        return self


def new_board():
    return Board(owner="ada", cards={number: Card(title=f"card {number}", labels={"a"}) for number in range(1500)})


def rename(board, number):
    board.cards[number * 37 % 1500].title = f"renamed {number}"


@dataclass(frozen=True)
class Deposit:
    amount: Decimal
    at: datetime
    kind: Literal["deposit"] = "deposit"


@dataclass(frozen=True)
class Transfer:
    amount: Decimal
    to: str
    kind: Literal["transfer"] = "transfer"


@dataclass
class Ledger:
    """A union, in a list that loses its first item and gains a last one."""

    owner: str
    entries: list[Deposit | Transfer]


def entry(number):
    return Deposit(Decimal(number), NOON) if number % 2 else Transfer(Decimal(number), f"account {number}")


def book_entry(ledger, number):
    ledger.entries = [*ledger.entries[1:], entry(number)]


@dataclass
class Warehouse:
    """Nested dicts of numbers."""

    owner: str
    stock: dict[str, dict[int, int]]


def new_warehouse():
    return Warehouse("ada", {f"aisle {aisle}": dict.fromkeys(range(100), 5) for aisle in range(80)})


def restock(warehouse, number):
    warehouse.stock[f"aisle {number % 80}"][number % 100] += 1


class Player(BaseModel):
    name: str
    score: int = Field(default=0, ge=0)
    items: dict[str, int | str] = {}

    @field_validator("name")
    @classmethod
    def stripped(cls, name):
        return name.strip()


class League(BaseModel):
    """Nested dicts of models, with validators at both levels."""

    owner: str
    teams: dict[str, dict[UUID, Player]]

    @field_validator("owner")
    @classmethod
    def lowered(cls, owner):
        return owner.lower()


def new_league():
    def team():
        return {UUID(int=number): Player(name=f"player {number}", items={"ball": 1}) for number in range(150)}

    return League(owner="ada", teams={f"team {number}": team() for number in range(8)})


def score(league, number):
    league.teams[f"team {number % 8}"][UUID(int=number % 150)].score += 1


@dataclass
class Comment:
    text: str
    votes: int = 0
    details: dict[str, Any] = field(default_factory=dict)
    replies: list["Comment"] = field(default_factory=list)


@dataclass
class Thread:
    """A class that contains itself, with untyped parts."""

    owner: str
    comments: list[Comment]


def new_thread():
    def replies():
        return [Comment(f"reply {number}", details={"edited": False}) for number in range(4)]

    return Thread("ada", [Comment(f"comment {number}", replies=replies()) for number in range(400)])


def vote(thread, number):
    thread.comments[number * 37 % 400].replies[0].votes += 1


class Shape(NamedTuple):
    kind: Any
    new: Callable[[], Any]
    change: Callable[[Any, int], None]
    most: dict[str, float]
    """Its operations, each with the share of the time of 0.16 that it is to take at most."""
    find_by: tuple[str, ...] = ("owner",)
    calls: int = 3
    """Those of one round. A state that changes entirely tries pieces again in one of 17."""


PLAIN = {"write": 0.3, "once": 0.3, "followed": 0.5, "refused": 0.8}
CHECKED = {"write": 0.4, "once": 0.4, "refused": 0.8}
ENTIRELY = {"write": 1.35, "once": 1.35}
WAYS = {"once": 1.0, "client": 1.0, "http": 1.0}


def new_concert(kind=Concert, seat=Seat):
    return kind("ada", {number: seat() for number in range(5000)})


SHAPES = {
    "seats": Shape(Concert, new_concert, hold, PLAIN),
    "orders": Shape(Book, lambda: Book(owner="ada", orders=orders(Order)), add_one, PLAIN),
    "checked-seats": Shape(CheckedConcert, lambda: new_concert(CheckedConcert, CheckedSeat), hold, CHECKED),
    "checked-orders": Shape(
        CheckedBook, lambda: CheckedBook(owner="ada", orders=orders(CheckedOrder)), add_one, CHECKED
    ),
    "all-seats": Shape(Concert, new_concert, hold_all, ENTIRELY, (), 17),
    "all-orders": Shape(Book, lambda: Book(owner="ada", orders=orders(Order)), add_to_all, ENTIRELY, (), 17),
    "all-lines": Shape(list[Line], list, renew_lines, ENTIRELY, (), 17),
    "all-rows": Shape(list[list[float]], list, renew_rows, ENTIRELY, (), 17),
    "board": Shape(Board, new_board, rename, WAYS),
    "ledger": Shape(Ledger, lambda: Ledger("ada", [*map(entry, range(2000))]), book_entry, WAYS),
    "warehouse": Shape(Warehouse, new_warehouse, restock, WAYS),
    "league": Shape(League, new_league, score, WAYS),
    "thread": Shape(Thread, new_thread, vote, WAYS),
}
OPERATIONS = {
    "write": "a write",
    "once": "a write with once=True",
    "followed": "a write with a follower",
    "refused": "a call with once=True that raises",
    "client": "a write with once=True by a client",
    "http": "a write with once=True over HTTP",
}

# ------------------------------------------------------------------------------------------- the process of a version


class Refused(Exception):
    pass


class Program:
    """The service of one shape."""

    def __init__(self, name: str, shape: Shape) -> None:
        self.name = name
        self.app = Service(name, errors=[Refused])
        keys = self.app.own_keys(shape.kind, durable=True, auto_create=False, find_by=shape.find_by)
        numbers = count()

        async def write(request: Request) -> None:
            own = keys.of(request)
            if not own.exists:
                own.state = shape.new()
            shape.change(own.state, next(numbers))

        @self.app.on("refuse", once=True)
        async def refuse(request: Request) -> None:
            if keys.of(request).state:
                raise Refused

        @self.app.on("follow", idempotent=True, shared=True)
        async def follow(request: Request) -> AsyncIterator[bool]:
            async for state in keys.of(request).changes():
                yield state is None

        self.write, self.once = self.app.on("write", once=False)(write), self.app.on("once", once=True)(write)
        self.refuse, self.follow = refuse, follow


async def mean_seconds(program: Program, operation: str, node, client, web: httpx.AsyncClient) -> float:
    """Return the processor time of one call in a round."""

    async def call():
        match operation:
            case "write" | "followed":
                await node.call(program.write, "key")
            case "once" | "client":
                await (node if operation == "once" else client).call(program.once, "key")
            case "refused":
                with suppress(Refused):
                    await node.call(program.refuse, "key")
            case "http":
                (await web.post(f"/{program.name}/once?key=key")).raise_for_status()
        if changes is not None:
            await anext(changes)

    for _ in range(3):
        await node.call(program.write, "key")
    async with AsyncExitStack() as stack:
        changes = None
        if operation == "followed":
            changes = await stack.enter_async_context(node.open(program.follow, "key"))
            await anext(changes)
        calls = SHAPES[program.name].calls
        gc.freeze()  # or a full collection would strike at random
        began = time.process_time()
        for _ in range(calls):
            await call()
        return (time.process_time() - began) / calls


async def serve(folder: str) -> None:
    """Answer each line of the input, an operation and a shape, with the seconds of one round."""
    logging.disable()
    programs = {name: Program(name, shape) for name, shape in SHAPES.items()}
    routes = FastAPI()
    any_key = {"any_key": True} if "any_key" in signature(asgi.routes).parameters else {}  # 0.18 lacks it
    routes.include_router(asgi.routes(*(program.once for program in programs.values()), **any_key))
    bound = socket.create_server(("127.0.0.1", 0))
    settings = {"listen": "127.0.0.1:0", "cluster": "costs", "profile": "wan", "storage": f"sqlite:///{folder}/keys.db"}
    async with (
        open_node(*(program.app for program in programs.values()), **settings) as node,
        open_web_server(routes, bound, node),
        connect(str(node.me.address), cluster="costs") as client,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{bound.getsockname()[1]}", trust_env=False) as web,
    ):
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            operation, name = line.split()
            print(await mean_seconds(programs[name], operation, node, client, web), flush=True)


def main() -> None:
    from benchmarks.rpc.installation import LAST_RELEASE, ROOT, last_release_in

    parser = argparse.ArgumentParser(prog="nox -s bench -- large_states", description=__doc__)
    parser.add_argument("shapes", nargs="*", help=f"only some of: {', '.join(SHAPES)}")
    parser.add_argument("--beside", default=LAST_RELEASE, help="the commit to compare with (%(default)s)")
    asked = parser.parse_args()
    cells = [(name, operation) for name in asked.shapes or SHAPES for operation in SHAPES[name].most]
    with tempfile.TemporaryDirectory() as folder:
        found = measure(cells, last_release_in(folder, asked.beside), ROOT, script=__file__)
    print("| state | ms | before | today | ratio | at most, beside 0.16 |\n|---|---|---:|---:|---:|---:|")
    for (name, operation), (before, today) in found.items():
        times = f"{before * 1000:.1f} | {today * 1000:.1f} | {today / before:.2f}"
        print(f"| {name} | {OPERATIONS[operation]} | {times} | {SHAPES[name].most[operation]} |")


if __name__ == "__main__":
    trio.run(serve, sys.argv[2]) if sys.argv[1:2] == ["--serve"] else main()
