"""Handlers and reminders that keep the state between two turns, while other calls undo, spoil or delete it."""

from __future__ import annotations

import logging
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace

import pytest
import trio

from swimring import CallError, OwnershipLost, Reminder, Reply, Request, Service

pytestmark = pytest.mark.swimring(time_limit=300)

ONCE = pytest.mark.parametrize("once", [True, False], ids=["once", "plain"])


class Refused(Exception):
    pass


@dataclass
class Account:
    cents: int = 0


@dataclass
class IndexedAccount(Account):
    """It has a mutable attribute beside its fields, so an undo replaces the object."""

    def __post_init__(self):
        self.index = {}


BOTH_UNDOS = pytest.mark.parametrize("kind", [Account, IndexedAccount], ids=["in place", "replaced"])


class Bank:
    def __init__(self, kind=Account, *, one_at_a_time=False, durable=True, **options):
        self.app = app = Service("bank", errors=[Refused])
        self.accounts = accounts = app.own_keys(kind, one_at_a_time=one_at_a_time, durable=durable, **options)
        self.bookings = accounts.records("bookings", int) if durable else None
        self.runs = Counter()

        @app.on("act", once=True)
        async def act(request: Request, what: str) -> int:
            own = accounts.of(request)
            for word in what.split():
                match word:
                    case "add":
                        own.state.cents += 10
                    case "assign":
                        own.state = replace(own.state)
                    case "spoil":
                        own.state.cents = 0.5
                    case "raise":
                        raise Refused
                    case "delete":
                        await own.delete()
                    case "forget":
                        await own.forget_reminder("due")
                    case _:
                        await own.remind("due", after=float(word))
            return own.state.cents

        @app.on("spoil", once=False)
        async def spoil(request: Request) -> None:
            async with accounts.of(request).turn():
                accounts.of(request).state.cents = 0.5

        @app.on("booked", idempotent=True)
        async def booked(request: Request) -> int:
            return sum(one.value for one in await self.bookings.of(request).page())

        self._act, self.spoil, self.booked = act, spoil, booked

    async def start(self, cluster, *services):
        """Open an account with 10."""
        [one] = await cluster.start(1, self.app, *services)
        self.node = one.node
        await self.act("add")

    async def act(self, what=""):
        with suppress(Refused, CallError):
            return await (self.node.call(self._act, "ada", what) if type(what) is str else self.node.call(what, "ada"))

    async def beside(self, handlers, acts):
        """Call ``handlers``, and do ``acts`` while they wait; return their results, or the types of their errors."""
        outcomes = dict.fromkeys(handlers)

        async def call(handler):
            try:
                outcomes[handler] = await self.node.call(handler, "ada")
            except CallError as error:
                outcomes[handler] = type(error)

        async with trio.open_nursery() as nursery:
            for handler in handlers:
                nursery.start_soon(call, handler)
            await trio.sleep(0.5)
            for what in acts:
                await self.act(what)
        return list(outcomes.values())

    def deposit(self, how):
        """Return a handler that reads the state in one turn, and adds 100 in the next."""

        @self.app.on(how, once=False)
        async def deposit(request: Request) -> int:
            async def add():
                (own.state if how == "anew" else held).cents += 100

            own = self.accounts.of(request)
            async with own.turn():
                held = own.state
            await trio.sleep(1)
            async with own.turn():
                if how == "in_task":
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(add)
                else:
                    await add()
                self.bookings.of(request).append(100)
                if how == "assigned":
                    own.state = held
                if how == "with_checkpoint":
                    await own.checkpoint()
                return own.state.cents

        return deposit


WAYS = "held", "anew", "in_task", "assigned", "with_checkpoint"


@pytest.mark.parametrize(
    ("how", "acts"),
    [
        *[(how, ["add raise"]) for how in WAYS],
        ("held", ["assign raise"]),
        ("held", ["spoil"]),
        ("held", ["add raise"] * 12),
    ],
)
async def test_an_undo_takes_back_only_the_failed_call(cluster, how, acts):
    bank = Bank()
    deposit = bank.deposit(how)
    await bank.start(cluster)
    assert await bank.beside([deposit], acts) == [110]
    assert (await bank.act(), await bank.act(bank.booked)) == (110, 100)


@pytest.mark.parametrize(
    ("how", "acts", "left"),
    [
        *[(how, ["add raise"], 10) for how in WAYS],
        ("held", ["spoil"], 10),
        ("held", ["add raise"] * 12, 10),
        ("held", ["delete", ""], 0),
    ],
)
async def test_no_change_of_a_replaced_object_is_acknowledged(cluster, how, acts, left):
    bank = Bank(IndexedAccount)
    deposit = bank.deposit(how)
    await bank.start(cluster)
    assert await bank.beside([deposit], acts) == [OwnershipLost]
    assert (await bank.act(), await bank.act(bank.booked)) == (left, 0)


async def wait_for_twenty(own):
    async for committed in own.changes():
        if committed.cents == 20:
            return


@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize("follows_in_task", [True, False])
@pytest.mark.parametrize("what", ["raise", "add raise"])
@BOTH_UNDOS
async def test_a_follower_saves_no_change_of_a_replaced_object(cluster, durable, follows_in_task, what, kind):
    bank = Bank(kind, one_at_a_time=True, durable=durable)

    @bank.app.on("bonus", once=False)
    async def bonus(request: Request) -> int:
        own = bank.accounts.of(request)
        account = own.state
        if follows_in_task:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait_for_twenty, own)
        else:
            await wait_for_twenty(own)
        async with own.turn():
            account.cents += 100
            return account.cents

    is_replaced = kind is IndexedAccount and what == "add raise"
    await bank.start(cluster)
    assert await bank.beside([bonus], [what, "add"]) == [OwnershipLost if is_replaced else 120]
    assert await bank.act() == (20 if is_replaced else 120)


async def test_a_follower_that_only_reads_outlasts_an_invalid_state_and_a_deletion(cluster):
    bank = Bank(one_at_a_time=True)

    @bank.app.on("poll")
    async def poll(request: Request) -> int:
        own = bank.accounts.of(request)
        own.changes()
        for _ in range(15):
            await trio.sleep(0.2)
            cents = own.view.cents
        return cents

    await bank.start(cluster)
    assert await bank.beside([poll], [bank.spoil, "delete", "add add"]) == [20]


async def test_a_reminder_that_has_given_its_turn_back_runs_again_if_its_object_was_replaced(cluster):
    bank = Bank(IndexedAccount, one_at_a_time=True)

    @bank.accounts.on_reminder("due", once=False)
    async def due(request: Request, reminder: Reminder) -> None:
        own = bank.accounts.of(request)
        account = own.state
        await wait_for_twenty(own)
        async with own.turn():
            account.cents += 100

    await bank.start(cluster)
    await bank.act("0")
    await bank.beside([], ["add raise", "add"])
    await trio.sleep(5)
    assert await bank.act() == 120


@pytest.mark.parametrize("what", ["raise", "add raise"])
@BOTH_UNDOS
async def test_the_stream_of_a_reply_saves_no_change_of_a_replaced_object(cluster, what, kind):
    bank = Bank(kind, one_at_a_time=True)
    acknowledged = []

    @bank.app.on("bonus", once=False)
    async def bonus(request: Request) -> Reply[None]:
        own = bank.accounts.of(request)
        account = own.state

        async def pay(stream):
            await trio.sleep(1)
            async with own.turn():
                account.cents += 100
            acknowledged.append(account.cents)

        return Reply(None, streams={"paid": pay})

    await bank.start(cluster)
    async with bank.node.open(bonus, "ada") as call:
        await bank.beside([], [what])
        await call.result()
        await trio.sleep(2)
    is_replaced = kind is IndexedAccount and what == "add raise"
    assert (acknowledged, await bank.act()) == (([], 10) if is_replaced else ([110], 110))


# ----------------------------------------------------------------------------------------------------------- reminders


@ONCE
@pytest.mark.parametrize(("what", "left"), [("add", 120), ("delete", 0), ("add forget", 120)])
async def test_a_call_waits_for_a_reminder_although_the_calls_of_its_key_overlap(cluster, once, what, left):
    bank = Bank()

    @bank.accounts.on_reminder("due", once=once)
    async def due(request: Request, reminder: Reminder) -> None:
        cents = bank.accounts.of(request).state.cents
        await trio.sleep(1)
        bank.accounts.of(request).state.cents = cents + 100

    await bank.start(cluster)
    await bank.act("0")
    await bank.beside([], [what])
    await trio.sleep(5)
    assert await bank.act() == left


@pytest.mark.parametrize("last_act", ["returns", "writes", "reminds", "deletes"])
@pytest.mark.parametrize(("acts", "left"), [(["delete"], 0), (["delete", "add add"], 20)])
async def test_a_reminder_whose_key_was_deleted_stores_nothing(cluster, last_act, acts, left, caplog):
    bank = Bank()

    @bank.accounts.on_reminder("due", once=False)
    async def due(request: Request, reminder: Reminder) -> None:
        bank.runs["due"] += 1
        own = bank.accounts.of(request)
        own.changes()
        async with own.turn(save=False):
            own.state.cents += 100
        await trio.sleep(1)
        if last_act == "writes":
            async with own.turn():
                bank.bookings.of(request).append(100)
        elif last_act == "deletes":
            await own.delete()
        elif last_act == "reminds":
            await own.remind("due", after=1)

    await bank.start(cluster)
    caplog.clear()
    await bank.act("0")
    await bank.beside([], acts)
    await trio.sleep(5)
    assert (await bank.act(), await bank.act(bank.booked), bank.runs["due"]) == (left, 0, 1)
    assert not [one for one in caplog.records if one.levelno >= logging.WARNING]


@ONCE
async def test_a_reminder_that_has_paid_does_not_pay_again_because_it_was_set_anew(cluster, once):
    bank = Bank()
    paid = []

    @bank.accounts.on_reminder("due", once=once)
    async def pay_out(request: Request, reminder: Reminder) -> None:
        paid.append(bank.accounts.of(request).state.cents)
        await trio.sleep(1)
        bank.accounts.of(request).state.cents -= paid[-1]

    await bank.start(cluster)
    await bank.act("0")
    await bank.beside([], ["add add 1"])
    await trio.sleep(5)
    assert (paid, await bank.act()) == ([10, 20], 0)


async def test_a_due_reminder_of_a_cancelled_write_is_stored_when_its_key_is_idle(cluster):
    bank = Bank(idle=1)

    @bank.accounts.on_reminder("due", once=False)
    async def due(request: Request, reminder: Reminder) -> None:
        bank.runs["due"] += 1

    @bank.app.on("plan", once=True, cancellable=True)
    async def plan(request: Request) -> None:
        await bank.accounts.of(request).remind("due", after=0)

    await bank.start(cluster)
    with cluster.slow_storage(0.1, 0.1):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bank.act, "add")
            await trio.sleep(0.05)
            with trio.move_on_after(0.05):  # while its write waits behind the other
                await bank.node.call(plan, "ada")
    await trio.sleep(40)
    assert bank.runs["due"] == 1


# ---------------------------------------------------------------------------------------------------- after a deletion


@pytest.mark.parametrize("closing", ["drain", "idle"])
@pytest.mark.parametrize("cents", [0, 5], ids=["read", "changed"])
async def test_a_deleted_key_keeps_the_changes_of_later_calls_as_a_new_key_does(cluster, closing, cents):
    bank = Bank(one_at_a_time=True, durable=False, idle=1)

    @bank.app.on("change", once=False)
    async def change(request: Request, cents: int, *, deletes: bool = False) -> int:
        if deletes:
            await bank.accounts.of(request).delete()
        bank.accounts.of(request).state.cents += cents
        return bank.accounts.of(request).state.cents

    nodes = await cluster.start(2, bank.app)
    await cluster.settled()
    owner = cluster.owner_of("ada")
    bank.node = node = next(one.node for one in nodes if one is not owner)
    await bank.act("add")
    await node.call(change, "ada", 100, deletes=True)
    await node.call(change, "ada", cents)
    if closing == "drain":
        await owner.drain()
    await trio.sleep(3)
    assert [key async for key in node.keys(bank.accounts)] == (["ada"] if cents else [])
    assert await node.call(change, "ada", 0) == cents
