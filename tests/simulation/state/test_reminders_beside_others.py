"""A reminder beside a second ``own_keys``, beside the handler that has its key's turn, and at the limit of its key."""

import re
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
import trio

from swimring import Reminder, Request, Service
from swimring.errors import HandlerFailed
from swimring.state import MAX_REMINDERS

BOTH = pytest.mark.parametrize("durable", [False, True])


def events(caplog):
    return {getattr(record, "event", None) for record in caplog.records}


@BOTH
async def test_a_reminder_whose_handler_only_other_keys_have_holds_up_no_other(cluster, caplog, durable):
    app = Service("billing")
    trials = app.own_keys(int, keys=re.compile("^trial:"), durable=durable)
    accounts = app.own_keys(int, keys=re.compile("^account:"), durable=durable)
    ran = []

    async def note(request: Request, reminder: Reminder) -> None:
        ran.append(reminder.name)

    trials.on_reminder("nudge", once=False)(note)
    accounts.on_reminder("charge", once=False)(note)

    @app.on("subscribe", once=True, cancellable=True)
    async def subscribe(request: Request) -> None:
        await request.own.remind("nudge", after=1)
        await request.own.remind("charge", after=2)

    [only] = await cluster.start(1, app)
    await only.node.call(subscribe, "account:ada")
    caplog.clear()
    await trio.sleep(10)
    assert ran == ["charge"]
    assert "reminder.unknown" in events(caplog)


class Bank:
    """Its reminders follow their key for a second, and then book a fee."""

    def __init__(self, *, durable):
        self.app = Service("bank")
        keys = self.app.own_keys(dict[str, int], durable=durable)
        self.sums_at_beginning = []
        self.rung = []

        @keys.on_reminder("watch", once=False)
        async def watch(request: Request, reminder: Reminder) -> None:
            self.sums_at_beginning.append(request.own.state["ada"] + request.own.state["bob"])
            with trio.move_on_after(1):
                async for _ in request.own.changes():
                    pass
            async with request.own.turn():
                request.own.state["fees"] += 1

        @keys.on_reminder("ring", shared=True)
        async def ring(request: Request, reminder: Reminder) -> None:
            self.rung.append(request.key)

        @self.app.on("open", once=True, cancellable=True)
        async def open_accounts(request: Request, watches: int) -> None:
            request.own.state = {"ada": 10, "bob": 0, "fees": 0}
            for number in range(watches):
                await request.own.remind("watch", id=f"watch {number}", after=0)
            await request.own.remind("ring", after=3)

        @self.app.on("transfer", once=False)
        async def transfer(request: Request, seconds: float) -> None:
            request.own.state["ada"] -= 5
            await trio.sleep(seconds)
            request.own.state["bob"] += 5

        @self.app.on("hold")
        async def hold(request: Request) -> AsyncIterator[int]:
            request.own.state["ada"] -= 5
            yield 0
            await trio.sleep(30)
            request.own.state["bob"] += 5

        @self.app.on("show", idempotent=True, shared=True)
        async def show(request: Request) -> dict[str, int]:
            return request.own.state

        self.open, self.transfer, self.hold, self.show = open_accounts, transfer, hold, show

    async def start(self, cluster, *, watches=1):
        [only] = await cluster.start(1, self.app)
        await only.node.call(self.open, "bank", watches)
        await trio.sleep(0.5)
        return only.node


@BOTH
@pytest.mark.parametrize("seconds", [2, 12])
async def test_a_reminder_that_has_followed_its_key_saves_no_half_of_a_change(cluster, durable, seconds):
    bank = Bank(durable=durable)
    node = await bank.start(cluster)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.call, bank.transfer, "bank", seconds)
        await trio.sleep(seconds - 0.5)
        assert await node.call(bank.show, "bank") == {"ada": 10, "bob": 0, "fees": 0}
    await trio.sleep(1)
    assert await node.call(bank.show, "bank") == {"ada": 5, "bob": 5, "fees": 1}
    assert len(bank.sums_at_beginning) == 1


@BOTH
async def test_a_reminder_that_has_followed_a_busy_key_gets_to_save(cluster, caplog, durable):
    bank = Bank(durable=durable)
    node = await bank.start(cluster)

    async def transfer_all_day():
        while True:
            await node.within(60).call(bank.transfer, "bank", 2)

    async with trio.open_nursery() as nursery:
        for _ in range(4):
            nursery.start_soon(transfer_all_day)
        await trio.sleep(40)
        assert bank.rung == ["bank"]  # it runs only after the other reminder has ended
        assert (await node.call(bank.show, "bank"))["fees"] == 1
        nursery.cancel_scope.cancel()
    assert "state.unsaved" not in events(caplog)


@pytest.mark.loses_data_on_purpose
@BOTH
async def test_the_block_of_a_reminder_waits_for_a_stream_that_keeps_the_turn(cluster, caplog, durable):
    bank = Bank(durable=durable)
    node = await bank.start(cluster)
    async with node.open(bank.hold, "bank") as items:
        await trio.sleep(20)
        assert await node.call(bank.show, "bank") == {"ada": 10, "bob": 0, "fees": 0}
        assert "state.unsaved" in events(caplog)
        assert [item async for item in items] == [0]
    await trio.sleep(1)
    assert await node.call(bank.show, "bank") == {"ada": 5, "bob": 5, "fees": 1}
    assert (len(bank.sums_at_beginning), bank.rung) == (1, ["bank"])


@BOTH
async def test_the_next_reminder_of_an_outbox_waits_for_the_turn_that_the_first_gave_back(
    cluster, monkeypatch, durable
):
    monkeypatch.setattr("swimring.ownership.reminders.key_reminders.TURN_FOR", 10)
    bank = Bank(durable=durable)
    node = await bank.start(cluster, watches=2)
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(node.call, bank.transfer, "bank", 2)
    await trio.sleep(5)
    assert bank.sums_at_beginning == [10, 10]


class Shows:
    def __init__(self, **options):
        self.app = Service("shows")
        keys = self.app.own_keys(int, **{"replicas": 0} | options)

        @keys.on_reminder("release", once=False)
        async def release(request: Request, reminder: Reminder) -> None:
            pass

        @self.app.on("hold", once=True, cancellable=True)
        async def hold(request: Request, first: int, end: int) -> int:
            for seat in range(first, end):
                await request.own.remind("release", id=seat, after=3600)
            await trio.sleep(0.1)
            request.own.state += end - first
            return request.own.state

        self.hold = hold


async def test_two_calls_cannot_pass_the_limit_of_reminders_together(cluster):
    shows = Shows(durable=True, one_at_a_time=False)
    [only] = await cluster.start(1, shows.app)
    answers = [await only.node.call(shows.hold, "opera", 1, MAX_REMINDERS)]

    async def hold(seat):
        with suppress(HandlerFailed):
            answers.append(await only.node.call(shows.hold, "opera", seat, seat + 1))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(hold, 2001)
        nursery.start_soon(hold, 2002)
    assert answers == [MAX_REMINDERS - 1, MAX_REMINDERS]
    only.crash()
    node = await only.restart()
    assert await node.call(shows.hold, "opera", 1, 2) == MAX_REMINDERS + 1  # replacing one is still allowed


async def test_a_key_that_is_full_of_reminders_keeps_its_receipts(cluster):
    shows = Shows(durable=True)
    [only] = await cluster.start(1, shows.app)
    first = await only.node.repeated_as("first").call(shows.hold, "opera", 1, 2)
    await trio.sleep(100)
    await only.node.call(shows.hold, "opera", 2, MAX_REMINDERS)
    await only.node.call(shows.hold, "opera", 2001, 2002)
    only.crash()
    node = await only.restart()
    assert await node.repeated_as("first").call(shows.hold, "opera", 1, 2) == first
