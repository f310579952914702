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
from inspect import signature
from pathlib import PurePosixPath
from typing import Annotated, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import fastapi
import httpx
import pydantic
import trio

import swimring
from swimring import Reminder, Request, Service, recipes, tracing

CANCELLABLE = {"cancellable": True} if "cancellable" in signature(Service.on).parameters else {}
"""Releases before 0.18 refuse the word."""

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


class User(pydantic.BaseModel):
    name: str
    if not IS_WRITING:  # after this deploy, only the note of its class tells a stored admin from a user
        level: int = 0


class Admin(User):
    level: int
    if not IS_WRITING:
        is_on_call: bool = False


class Team(pydantic.BaseModel):
    people: list[User | Admin]


class Quote(pydantic.BaseModel):
    item: str
    _cost: Decimal = Decimal(0)

    def at_cost(self, cost):
        self._cost = cost
        return self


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
    "team": (16, Team, Team(people=[Admin(name="ada", level=2), User(name="bob")])),  # class NAME
    "quote": (18, Quote, Quote(item="tea").at_cost(Decimal("1.10"))),  # a private attribute, by its type
}
"""For each field of `Values`: the first release that has stored it, its type and its value."""


def values_of(release):
    return {name: value for name, (since, _, value) in VALUES.items() if since <= release}


Values = make_dataclass("Values", [(name, VALUES[name][1] | None, None) for name in values_of(RELEASE)])
values = Service("values")
stored_values = values.own_keys(Values, durable=True)


@values.on("put", once=False)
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


@accounts.on_reminder("renew", once=False)
async def renew(request: Request, reminder: Reminder[str]) -> None:
    accounts.of(request).state.done.append(f"renewed {reminder.data}")


@accounts.on_reminder("pay", once=False)
async def pay(request: Request, reminder: Reminder[str]) -> None:
    await request.node.call(credit, reminder.data, reminder.call_id)
    if IS_WRITING:
        raise ConnectionError
    accounts.of(request).state.done.append(reminder.call_id)


@bank.on("order_crash")
async def order_crash(request: Request) -> None:
    await accounts.of(request).remind("crash", after=0.5, data="survived")


@accounts.on_reminder("crash", once=False)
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

    @bank.on("leave", once=True, **CANCELLABLE)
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


def make_ledger(name, default=0):
    """Return a service whose state has one indexed field, and its handler that sets that field."""
    app = Service("ledger")
    entries = app.own_keys(make_dataclass("Entry", [(name, int, default)]), durable=True, find_by=[name])

    @app.on("book", once=True)
    async def book(request: Request) -> None:
        setattr(entries.of(request).state, name, 5)

    return app, book


def make_billing(name):
    """Return a service, and its workflow, whose step returns a class with one field."""
    flows, line = recipes.Workflows("billing", keep=CENTURY), make_dataclass("Line", [(name, int, 0)])

    async def price(step: recipes.Step) -> line:
        return line(5)

    @flows.workflow("bill")
    async def bill(run: recipes.WorkflowRun) -> None:
        await run.step(price)

    return flows, bill


def make_carts(*, durable):
    return recipes.KeyValue("carts", int, durable=durable, replicas=1)


def make_parcels(statuses=("OPEN", "PAID"), sides=("width", "height")):
    """Return a service whose state has a numbered enum and a tuple, and its handler that stores one."""
    status, size = Enum("Status", statuses), NamedTuple("Size", [(side, int) for side in sides])
    parcel = make_dataclass("Parcel", [("status", status | None, None), ("size", size | None, None)])
    app = Service("parcels")
    parcels = app.own_keys(parcel, durable=True)

    @app.on("pay", once=True)
    async def pay(request: Request) -> None:
        parcels.of(request).state = parcel(status.PAID, size(1, 2))

    return app, pay


def make_themes(*, in_a_dict=True, **fields):
    """Return a service whose state has a model that allows extra fields, and its handler that stores one."""
    theme = pydantic.create_model("Theme", __config__={"extra": "allow"}, colour=(str, ""), **fields)
    app = Service("themes")
    themes = app.own_keys(dict[str, theme] if in_a_dict else theme, durable=True)

    @app.on("paint", once=True)
    async def paint(request: Request) -> None:
        themes.of(request).state["night"] = theme(colour="blue")

    return app, paint


def make_diary(**options):
    """Return a service with records, its handler that appends one, and that which reads them."""
    app = Service("diary")
    entries = app.own_keys(int, durable=True).records("entries", str, **options)

    @app.on("write", once=True)
    async def write(request: Request, text: str) -> None:
        entries.of(request).append(text)

    @app.on("read", idempotent=True)
    async def read(request: Request) -> list[str]:
        return [record.value for record in await entries.of(request).page()]

    return app, write, read


def make_desk():
    """Return a service, its keys, and two kinds of records that have no consumer yet."""
    app = Service("desk")
    keys = app.own_keys(list[int | str], durable=True)
    return app, keys, keys.records("letters", str, keep=CENTURY), keys.records("slips", int, keep=0)


async def send_news(node, topic):
    """Publish as a page does, with the same idempotency key each time."""
    await node.request({"ns": "news", "cmd": "send", "topic": topic, "payload": "paid", "idempotency_key": "1"})


if RELEASE >= 16:

    class Patch(pydantic.BaseModel):
        phone: str | None = None
        city: str | None = None

    class Secret(pydantic.RootModel[Annotated[str, pydantic.AfterValidator(lambda text: f"hash of {text}")]]):
        pass

    PATCHES = [Patch(phone=None), Patch(phone=None, city=None), Patch()]
    post, till = Service("post"), Service("till")
    senders = post.own_keys(list[str], durable=True, forget_after=CENTURY, sends=True)
    books = till.own_keys(list[int | str], durable=True)
    refunds = recipes.Workflows("refunds", keep=CENTURY, tries=1_000, errors=[ValueError])
    services += [post, till, refunds]

    @till.on("enter", once=True)
    async def enter(request: Request, item: int | str) -> int:
        books.of(request).state.append(item)
        return len(books.of(request).state)

    @till.on("replace", once=True)
    async def replace(request: Request, items: list[int | str]) -> None:
        books.of(request).state = items

    @till.on("receive", once=True)
    async def receive(request: Request, secret: Secret) -> None:
        if IS_WRITING:
            raise ConnectionError("the till is closed")
        books.of(request).state.append(secret.root)

    @till.on("fill", once=True)
    async def fill(request: Request) -> str:
        """As `statement`."""
        return "x" * 40_000

    @till.on("book", idempotent=True)
    async def book(request: Request) -> AsyncIterator[list[int | str]]:
        async for items in books.of(request).changes():
            yield items or []  # None until the key exists

    @till.middleware
    async def lose_reply(request: Request, call_next: swimring.CallNext) -> object:
        """Keep the sender of a call that has taken effect from learning of that."""
        result = await call_next(request)
        if IS_WRITING and request.message.get("items") == [30]:
            await trio.sleep_forever()
        return result

    @post.on("send_all", once=True)
    async def send_all(request: Request) -> None:
        own = senders.of(request)
        own.state.append("sent")
        await own.send(receive, "inbox", Secret("tulip"))
        for number in 1, 2:
            await own.send(enter, "inbox", number)
        await own.send(replace, "limit", [30])
        await own.send(enter, "limit", "last")

    @post.on("send_and_leave", once=True)
    async def send_and_leave(request: Request) -> None:
        await senders.of(request).send(receive, "farewells", Secret("bye"))
        await senders.of(request).delete()

    @post.on("queue_patches", once=True)
    async def queue_patches(request: Request) -> None:
        for patch in PATCHES:
            await senders.of(request).remind("patch", after=0, data=patch)

    @senders.on_reminder("patch", once=False)
    async def apply_patch(request: Request, reminder: Reminder[Patch]) -> None:
        if IS_WRITING:  # so the first is due after those behind it
            raise ConnectionError("the list is closed")
        await request.node.call(enter, "patches", " ".join(sorted(reminder.data.model_fields_set)))

    @post.on("show", idempotent=True)
    async def show_sender(request: Request) -> list[str]:
        return senders.of(request).state

    @post.on("charge", once=True, **CANCELLABLE)
    async def charge(request: Request) -> None:
        """A handler has no notes, so only the link at the till shows that the place is taken."""
        await request.node.call(enter, "receipts", 400 if IS_WRITING else 410)
        if IS_WRITING:
            raise ConnectionError

    def read_card(is_worded):
        if is_worded:
            raise ValueError("sold out")
        int("4111-1111")

    @till.on("refuse", once=True)
    async def refuse(request: Request, *, is_worded: bool) -> None:
        if IS_WRITING:
            read_card(is_worded)

    @refunds.workflow("refused")
    async def refused(run: recipes.WorkflowRun, *, is_worded: bool) -> None:
        if IS_WRITING:
            read_card(is_worded)

    async def reprice(step: recipes.Step) -> None:
        """Its second call changes with the deploy."""
        for cents in 1, 2 if IS_WRITING else 3:
            await step.node.call(enter, step.run_id, cents)
        if IS_WRITING:
            raise ConnectionError

    async def undo(step: recipes.Step) -> None:
        """After the deploy, it leaves out the call that has undone its first."""
        await step.node.call(enter, step.run_id, 30)
        try:
            if IS_WRITING:
                raise ConnectionError
        except ConnectionError:
            await step.node.call(enter, step.run_id, -30)
            raise

    async def mend(step: recipes.Step) -> None:
        """Its second try is refused. The deploy lets that call differ, and the next call must not get its place."""
        if IS_WRITING:
            await step.node.call(enter, step.run_id, step.attempt)
            raise ConnectionError
        with swimring.retries_may_differ():
            await step.node.call(enter, step.run_id, 3)
        await step.node.call(enter, step.run_id, 70)

    RETRIED = {step.__name__: step for step in (reprice, undo, mend)}

    @refunds.workflow("retried")
    async def retried(run: recipes.WorkflowRun, name: str) -> None:
        await run.step(RETRIED[name])


if RELEASE >= 17:
    from swimring import asgi

    IN_RESERVE = 1_005
    """The calls that wait in one key, which is more than a key without a reserve has."""
    mailer, absent = Service("mailer"), Service("absent")
    outboxes = mailer.own_keys(int, durable=True, sends=True)
    services += [mailer]
    tariffs = []
    """Only the writer fills it, between two attempts, so a reader must find the result in the journal."""

    @absent.on("deliver", once=True)
    async def deliver(request: Request, number: int) -> None:
        pass

    @mailer.on("order", once=True)
    async def order_mails(request: Request) -> None:
        await outboxes.of(request).send(send_mails, "outbox")

    @mailer.on("send", once=True)
    async def send_mails(request: Request) -> None:
        for number in range(IN_RESERVE):
            await outboxes.of(request).send(deliver, "inbox", number)

    @till.on("issue", once=True)
    async def issue(request: Request) -> str:
        if not tariffs:
            raise KeyError("tariff")
        return tariffs[0]

    @orders.workflow("ticket")
    async def ticket(run: recipes.WorkflowRun) -> tuple[str, str]:
        return await run.call(issue, "tickets"), await run.wait(shipped)

    async def post_entry(node, item):
        """Enter an item as a page does, with the same ``Idempotency-Key`` each time; return the answer or status."""
        web = fastapi.FastAPI()
        any_key = {"any_key": True} if "any_key" in signature(asgi.routes).parameters else {}  # 0.18 lacks it
        web.include_router(asgi.routes(enter, **any_key))
        web.state.swimring = node
        async with httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url="http://shop") as client:
            answer = await client.post("/till/enter?key=web", json={"item": item}, headers={"Idempotency-Key": "1"})
        return answer.json() if answer.is_success else answer.status_code


if RELEASE >= 18:
    LETTERS, SLIPS, CRATES = ["done", "failing", "waiting"], list(range(255)), list(range(90))
    FIRST_SLIPS = 5
    """They are consumed and removed before the others, which fill more than two batches."""
    LARGE_CRATES, UNLOADED = 12, 10
    """A row has room for eight large calls. So the receiver "dock" begins to fail in the middle of the overflow."""
    desk, clerks, letters, slips = make_desk()
    diary, write_diary, read_diary = make_diary(keep=CENTURY)
    freight = Service("freight")
    ships = freight.own_keys(int, durable=True, sends=True)
    services += [desk, diary, freight]

    @desk.on("hand_in", once=True)
    async def hand_in(request: Request, items: list[int | str]) -> None:
        for item in items:
            (letters if isinstance(item, str) else slips).of(request).append(item)

    @letters.consume(retry=[1])
    async def file_letter(request: Request, record: swimring.DueRecord[str]) -> None:
        if IS_WRITING and record.value == "paused":
            raise swimring.Later(after=CENTURY)
        await request.node.call(enter, f"ids of {request.key_text}", record.call_id)
        if IS_WRITING and record.value == "failing":
            raise ConnectionError("the desk is closed")
        async with record.finish():
            clerks.of(request).state.append(record.value)

    @slips.consume(retry=[1], batch=True)
    async def file_slips(request: Request, batch: swimring.DueBatch[int]) -> None:
        if IS_WRITING and batch[0].value >= FIRST_SLIPS:
            raise ConnectionError
        async with batch.finish():
            clerks.of(request).state += [record.value for record in batch]

    def make_desk_without_batches():
        app, _, same_letters, same_slips = make_desk()

        @same_letters.consume()
        async def skip_letter(request: Request, record: swimring.DueRecord[str]) -> None:
            pass

        @same_slips.consume()
        async def skip_slip(request: Request, record: swimring.DueRecord[int]) -> None:
            pass

        return app

    @desk.on("resume", once=True)
    async def resume(request: Request) -> None:
        await clerks.of(request).remind("letters", after=0)

    @desk.on("inspect", idempotent=True)
    async def inspect_desk(request: Request) -> tuple[int, list[str], list[int]]:
        """Return the number of waiting letters, and the letters and slips that are kept."""
        kept = [[record.value for record in await kind.of(request).page()] for kind in (letters, slips)]
        return letters.of(request).waiting, *kept

    @desk.on("filed", idempotent=True)
    async def filed(request: Request) -> AsyncIterator[list[int | str]]:
        async for items in clerks.of(request).changes():
            yield items or []

    def crate(number):
        return bytes([number]) * (60_000 if number < LARGE_CRATES else 1)

    @till.on("unload", once=True)
    async def unload(request: Request, number: int, load: bytes) -> None:
        if IS_WRITING and (request.key != "dock" or number >= UNLOADED):
            raise ConnectionError
        books.of(request).state.append(number if load == crate(number) else "damaged")

    @freight.on("ship", once=True)
    async def ship(request: Request, to: str) -> None:
        for number in CRATES:
            await ships.of(request).send(unload, to, number, crate(number))
