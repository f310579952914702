"""A reminder with ``once=True`` is a transaction: all that it changes is committed with its end, or nothing is."""

from __future__ import annotations

import enum
from decimal import Decimal

import pydantic
import pytest
import trio

from swimring import ConfigError, Reminder, Request, Service

pytestmark = pytest.mark.swimring(time_limit=300)

BOTH = pytest.mark.parametrize("options", [{"replicas": 1}, {"durable": True}], ids=["in memory", "durable"])


class Tier(enum.Enum):
    BASIC = "basic"
    GOLD = "gold"


class Account(pydantic.BaseModel):
    balance: Decimal = Decimal(0)
    tier: Tier = Tier.BASIC


class Bank:
    def __init__(self, then, *, once=True, **options):
        """The reminder "interest" pays 5, makes a checkpoint, sets a further reminder, and awaits ``then``."""
        self.app = app = Service("bank")
        self.accounts = accounts = app.own_keys(Account, **{"replicas": 0} | options)
        self.bookings = accounts.records("bookings", str) if options.get("durable") else None
        self.ran = []

        @accounts.on_reminder("interest", once=once)
        async def interest(request: Request, reminder: Reminder) -> object:
            own = accounts.of(request)
            self.ran.append("interest")
            own.state.balance += 5
            own.state.tier = Tier.GOLD
            if self.bookings is not None:
                self.bookings.of(request).append("interest")
            await own.remind("letter", id=reminder.attempt, after=10)
            await then(request, reminder)
            return object()  # a result is ignored, also one that could not be stored

        @accounts.on_reminder("letter", once=False)
        async def letter(request: Request, reminder: Reminder) -> None:
            self.ran.append("letter")

        @app.on("open", once=True)
        async def open_(request: Request) -> None:
            accounts.of(request).state.balance = Decimal(100)
            await accounts.of(request).remind("interest", after=1)

        @app.on("read", idempotent=True)
        async def read(request: Request) -> tuple[Decimal, int]:
            booked = [] if self.bookings is None else await self.bookings.of(request).page()
            return accounts.of(request).view.balance, len(booked)

        self.open, self.read = open_, read

    async def start(self, cluster):
        nodes = await cluster.start(2, self.app)
        await cluster.settled()
        owner = cluster.owner_of("ada")
        await owner.node.call(self.open, "ada")
        return owner, next(one for one in nodes if one is not owner)


@BOTH
@pytest.mark.parametrize("fault", ["error", "crash", "move"])
@pytest.mark.parametrize(("once", "times"), [(True, 1), (False, 2)], ids=["once", "plain"])
async def test_an_attempt_that_does_not_return_leaves_nothing(cluster, options, fault, once, times):
    async def fail_first(request, reminder):
        if reminder.attempt == 1:
            await trio.sleep(0 if fault == "error" else 100)
            raise KeyError

    bank = Bank(fail_first, once=once, **options)
    owner, other = await bank.start(cluster)
    await trio.sleep(2)
    if fault == "crash":
        owner.crash()
    elif fault == "move":
        await owner.drain()
    await trio.sleep(60)
    assert await other.node.call(bank.read, "ada") == (100 + 5 * times, times * ("durable" in options))
    assert sorted(bank.ran) == ["interest"] * 2 + ["letter"] * times


@BOTH
@pytest.mark.parametrize("one_at_a_time", [True, False])
async def test_a_deletion_is_committed_with_the_end_and_undone_by_an_error(cluster, options, one_at_a_time):
    found = []

    async def delete(request, reminder):
        found.append(bank.accounts.of(request).state.balance)
        await bank.accounts.of(request).delete()
        if reminder.attempt == 1:
            raise KeyError

    bank = Bank(delete, one_at_a_time=one_at_a_time, **options)
    owner, other = await bank.start(cluster)
    await trio.sleep(1.5)
    assert await other.node.call(bank.read, "ada") == (100, 0)
    await trio.sleep(20)
    owner.crash()
    assert (await other.node.call(bank.read, "ada"), found, bank.ran) == ((0, 0), [105, 105], ["interest"] * 2)


@BOTH
async def test_it_can_set_itself_anew_without_changing_the_state(cluster, options):
    app, ids = Service("clock"), []
    clocks = app.own_keys(int, **{"replicas": 0} | options)

    @clocks.on_reminder("tick", once=True)
    async def tick(request: Request, reminder: Reminder) -> None:
        ids.append((reminder.call_id, clocks.of(request).call_id))
        if len(ids) < 3:
            await clocks.of(request).remind("tick", after=1)

    @app.on("wind")
    async def wind(request: Request) -> None:
        await clocks.of(request).remind("tick", after=1)

    (one,) = await cluster.start(1, app)
    await one.node.call(wind, "a")
    await trio.sleep(3.5)
    assert len({*ids}) == 3
    assert all(of_reminder == of_state for of_reminder, of_state in ids)


async def test_its_calls_count_once_however_late_it_is_repeated(cluster, caplog):
    async def charge(request, reminder):
        await request.node.call(fee, "fees")
        if reminder.attempt < 8:  # the pauses add up to two minutes
            raise KeyError

    bank = Bank(charge, durable=True)

    @bank.app.on("fee", once=True)
    async def fee(request: Request) -> None:
        bank.accounts.of(request).state.balance += 1

    _, other = await bank.start(cluster)
    await trio.sleep(140)
    assert [await other.node.call(bank.read, key) for key in ("ada", "fees")] == [(105, 1), (1, 0)]
    assert "once.ambiguous" not in [getattr(one, "event", "") for one in caplog.records]


def test_once_has_to_be_true_or_false():
    async def handler(request: Request, reminder: Reminder) -> None:
        pass

    with pytest.raises(ConfigError, match="True or False"):
        Service("bank").own_keys(int, replicas=0).on_reminder("interest", once="yes")(handler)


@pytest.mark.parametrize("options", [{}, {"shared": False}])
def test_a_reminder_has_to_say_what_a_failed_attempt_leaves(options):
    async def handler(request: Request, reminder: Reminder) -> None:
        pass

    with pytest.raises(ConfigError, match=r"'fee'.*once=True undoes.*once=False keeps.*shared=True cannot change"):
        Service("bank").own_keys(int, replicas=0).on_reminder("fee", **options)(handler)
