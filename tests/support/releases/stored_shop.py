"""The program whose data is in tests/compatibility/samples. Each release from 0.3 on runs the parts that it has.

The samples never change, so add to this program, and leave its names and types as they are.
"""

import os
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from pathlib import PurePosixPath
from typing import NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import trio

import swimring
from swimring import Reminder, Request, Service, recipes, tracing

IS_WRITING = "WRITING_RELEASE" in os.environ
"""While a sample is written, some reminders and steps fail, so that they are stored half done."""
RELEASE = int(os.environ.get("WRITING_RELEASE", "1000"))
"""The minor version of the release that runs the program."""
CENTURY = 100 * 365 * 86_400
NINE = datetime(2026, 3, 28, 9, tzinfo=ZoneInfo("Europe/Paris"))
RENEWAL = datetime(2120, 1, 1, tzinfo=UTC)


class Size(Enum):
    SMALL = "s"


class Point(NamedTuple):
    x: float
    y: int


@dataclass(frozen=True)
class Seat:
    row: int
    label: str = field(init=False)

    def __post_init__(self):
        object.__setattr__(self, "label", f"row {self.row}")


class Login(pydantic.BaseModel):
    user_name: str = pydantic.Field(alias="userName")
    tries: int = pydantic.Field(0, ge=0)


class Parsed(pydantic.BaseModel):
    value: pydantic.Json[list[int]]


def to_cents(fields):
    return {"cents": 100 * fields["euros"]}


if RELEASE >= 4:
    Price = swimring.upgrade(2, to_cents)(make_dataclass("Price", [("cents", int)]))
else:
    Price = make_dataclass("Price", [("euros", int)])

VALUES = {
    "text": (3, str, "Grüße\0"),
    "data": (3, bytes, bytes(range(256))),
    "numbers": (3, list[float], [0.1, -2.0, float("inf")]),
    "amount": (3, Decimal, Decimal("9.90")),
    "id": (3, UUID, UUID(int=7)),
    "moment": (3, datetime, RENEWAL),
    "size": (3, Size, Size.SMALL),
    "tags": (3, frozenset[int], frozenset({3, 1})),
    "points": (3, dict[str, Point], {"a": Point(1.5, 2)}),
    "seats": (3, tuple[Seat, ...], (Seat(1),)),
    "login": (3, Login, Login(userName="ada", tries=2)),
    "price": (3, Price, Price(300 if RELEASE >= 4 else 3)),
    "local_time": (4, datetime, NINE),  # $zones
    "path": (9, PurePosixPath, PurePosixPath("/a")),
    "parsed": (9, Parsed | PurePosixPath, Parsed(value="[1]")),  # $pydantic
    "large_set": (12, set[int], set(range(5_000))),
    "tuple_keys": (12, Counter[tuple[int, str]], Counter({(1, "a"): 2})),
}
"""For each field of `Values`: the first release that has stored it, its type and its value."""


def values_of(release):
    return {name: value for name, (since, _, value) in VALUES.items() if since <= release}


Values = make_dataclass("Values", [(name, VALUES[name][1] | None, None) for name in values_of(RELEASE)])
values = Service("values")
stored_values = values.own_keys(Values, durable=True)


@values.on("put")
async def put_values(request: Request) -> None:
    stored_values.of(request).state = Values(**values_of(RELEASE))


@values.on("get", idempotent=True)
async def get_values(request: Request) -> Values:
    return stored_values.of(request).state


@dataclass
class Account:
    city: str = ""
    balance: float = 0.0
    payments: list[str] = field(default_factory=list)
    """The `call_id` of each reminder that has paid in."""
    done: list[str] = field(default_factory=list)
    """What the reminders of the account have done."""


bank = Service("bank")
indexes = {"find_by": ["city", "balance"]} if RELEASE >= 4 else {}
accounts = bank.own_keys(Account, durable=True, forget_after=CENTURY, **indexes)


@bank.on("open", once=True)
async def open_account(request: Request, city: str, balance: float) -> None:
    accounts.of(request).state = Account(city, balance)


@bank.on("close")
async def close_account(request: Request) -> None:
    await accounts.of(request).delete()


@bank.on("show", idempotent=True)
async def show(request: Request) -> Account:
    return accounts.of(request).state


@bank.on("watch", idempotent=True)
async def watch(request: Request) -> AsyncIterator[Account]:
    async for account in accounts.of(request).changes():
        yield account


@bank.on("credit", once=True)
async def credit(request: Request, payment: str) -> None:
    accounts.of(request).state.payments.append(payment)


@bank.on("statement", once=True)
async def statement(request: Request) -> str:
    """Return so much that the earlier answers of the key become receipts."""
    return "x" * 40_000


@bank.on("plan", once=True)
async def plan(request: Request) -> None:
    own = accounts.of(request)
    await own.remind("renew", at=RENEWAL, id="card", data="gold")
    with tracing.use_trace(tracing.Trace(trace_id="a" * 32, span_id="b" * 16)):
        await own.remind("pay", after=0, data="payee")


@accounts.on_reminder("renew")
async def renew(request: Request, reminder: Reminder[str]) -> None:
    accounts.of(request).state.done.append(f"renewed {reminder.data}")


@accounts.on_reminder("pay")
async def pay(request: Request, reminder: Reminder[str]) -> None:
    await request.node.call(credit, reminder.data, reminder.call_id)
    if IS_WRITING:
        raise ConnectionError
    accounts.of(request).state.done.append(reminder.call_id)


@bank.on("order_crash")
async def order_crash(request: Request) -> None:
    await accounts.of(request).remind("crash", after=0.5, data="survived")


@accounts.on_reminder("crash")
async def crash(request: Request, reminder: Reminder[str]) -> None:
    if IS_WRITING:
        os._exit(0)
    accounts.of(request).state.done.append(reminder.data)


def is_guest(key):
    return key == "guest"


def is_member(key):
    return key == "member"


if RELEASE <= 15:  # predicates of one name shared a watermark of expiry. Later releases refuse them
    is_guest, is_member = (lambda key: key == "guest"), (lambda key: key == "member")

visits = Service("visits")
guests = visits.own_keys(int, keys=is_guest, durable=True, forget_after=CENTURY)
members = visits.own_keys(int, keys=is_member, durable=True, forget_after=CENTURY if RELEASE >= 14 else None)


@visits.on("add", once=True)
async def add_visit(request: Request) -> int:
    own = (guests if request.key == "guest" else members).of(request)
    own.state += 1
    return own.state


def make_sessions(forget_after):
    """Return a service, and its handler that counts the calls of a key."""
    app = Service("sessions")
    sessions = app.own_keys(int, durable=True, forget_after=forget_after)

    @app.on("touch", once=True)
    async def touch(request: Request) -> int:
        sessions.of(request).state += 1
        return sessions.of(request).state

    return app, touch


prices = recipes.KeyValue("prices", Decimal, durable=True)
tags = recipes.Sets("tags", Point, durable=True)
scores = recipes.SortedSets("scores", str, durable=True)
news = recipes.Topics("news", str, durable=True, keep=2)
locks = recipes.Locks("locks", durable=True, lease=CENTURY)
jobs = recipes.Schedule("jobs", durable=True)


@jobs.run("report", every=365 * 86_400)
async def report(run: recipes.Run) -> None:
    pass


services = [values, bank, visits, prices, tags, scores, news, locks, jobs]

if RELEASE >= 4:
    history = accounts.records("history", str)
    orders, fees = recipes.Workflows("orders", keep=CENTURY, tries=1_000), recipes.Workflows("fees")
    shipped = orders.signal("shipped", str)
    fees.started_by(accounts)
    services += [orders] if IS_WRITING else [orders, fees]  # so the requested run stays in its key

    @bank.on("note", once=True)
    async def note(request: Request, text: str) -> None:
        history.of(request).append(text)

    @bank.on("notes", idempotent=True)
    async def notes(request: Request) -> list[tuple[int, str]]:
        return [(record.id, record.value) for record in await history.of(request).page(limit=10)]

    @bank.on("leave", once=True)
    async def leave(request: Request) -> None:
        await fee.start(accounts.of(request), "closing fee", 5)
        await accounts.of(request).delete()

    @fees.workflow("fee")
    async def fee(run: recipes.WorkflowRun, amount: int) -> int:
        return amount

    async def release_of_step(step: recipes.Step) -> int:
        return RELEASE

    @orders.workflow("order")
    async def order(run: recipes.WorkflowRun, item: str) -> tuple[str, int, str]:
        return item, await run.step(release_of_step), await run.wait(shipped)

    async def speak(step: recipes.Step) -> str:
        with step.interruptible():
            if IS_WRITING:
                raise ConnectionError
            await trio.sleep_forever()
        return "interrupted"

    @orders.workflow("speech")
    async def speech(run: recipes.WorkflowRun) -> str:
        return await run.step(speak)
