"""Handlers that hold the state while other calls undo, spoil or delete it, and reminders that these calls remove."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import AsyncIterator  # noqa: TC003 - annotations of handlers are evaluated
from contextlib import suppress
from dataclasses import dataclass, replace

import pytest
import trio

from swimring import CallError, OwnershipLost, Reminder, Reply, Request, Service
from swimring.recipes import WorkflowRun, Workflows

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

        @app.on("spoil")
        async def spoil(request: Request) -> None:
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

    def deposit(self, how, *, once, waits=1):
        """Return a handler that reads the state, waits, and adds 100."""

        @self.app.on(how, once=once)
        async def deposit(request: Request) -> int:
            async def add():
                (own.state if how == "anew" else held).cents += 100

            self.runs[how] += 1
            own = self.accounts.of(request)
            held = own.state
            await trio.sleep(waits)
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
                self.runs["checkpoints"] += 1
            return own.state.cents

        return deposit


@ONCE
async def test_an_error_that_has_changed_nothing_disturbs_no_handler(cluster, once):
    bank = Bank(IndexedAccount)
    deposit = bank.deposit("held", once=once)
    await bank.start(cluster)
    assert await bank.beside([deposit], ["raise"]) == [110]
    assert (await bank.act(), bank.runs["held"]) == (110, 1)


@ONCE
@pytest.mark.parametrize(
    ("how", "acts"),
    [
        *[(how, ["add raise"]) for how in ("held", "in_task", "assigned", "with_checkpoint")],
        ("held", ["assign raise"]),
        ("held", ["spoil"]),
        ("held", ["add raise"] * 12),
    ],
)
async def test_an_undo_takes_back_only_the_failed_call(cluster, once, how, acts):
    bank = Bank()
    deposit = bank.deposit(how, once=once)
    await bank.start(cluster)
    assert await bank.beside([deposit], acts) == [110]
    assert (await bank.act(), await bank.act(bank.booked), bank.runs[how]) == (110, 100, 1)


@ONCE
@pytest.mark.parametrize(
    ("how", "acts", "left"),
    [
        *[(how, ["add raise"], 10) for how in ("held", "in_task", "assigned", "with_checkpoint")],
        ("held", ["spoil"], 10),
        ("held", ["add raise"] * 12, 10),
        ("held", ["delete", ""], 0),
    ],
)
async def test_no_change_of_a_replaced_object_is_acknowledged(cluster, once, how, acts, left):
    bank = Bank(IndexedAccount)
    deposit = bank.deposit(how, once=once)
    await bank.start(cluster)
    assert await bank.beside([deposit], acts) == [left + 100 if once else OwnershipLost]
    assert (await bank.act(), await bank.act(bank.booked)) == ((left + 100, 100) if once else (left, 0))
    assert once or not bank.runs["checkpoints"]


@ONCE
async def test_a_handler_that_reads_anew_is_not_blamed_for_the_change_of_another(cluster, once):
    bank = Bank(IndexedAccount)
    handlers = [bank.deposit("held", once=False), bank.deposit("anew", once=once, waits=2)]
    await bank.start(cluster)
    assert await bank.beside(handlers, ["add raise"]) == [OwnershipLost, 110]
    assert (await bank.act(), bank.runs["anew"]) == (110, 1)


@pytest.mark.parametrize(
    ("steps", "outcome", "cents", "edits"),
    [
        ("edit old", OwnershipLost, 0, 0),
        ("book edit old wait", OwnershipLost, 0, 0),
        ("edit read old checkpoint", OwnershipLost, 0, 0),
        ("edit wait edit old wait", OwnershipLost, 0, 1),
        ("edit new old", OwnershipLost, 1, 1),
        ("edit wait new edit old", OwnershipLost, 1, 2),
        ("edit", None, 0, 1),
    ],
)
async def test_records_and_starts_go_back_with_the_change_of_a_deleted_object(cluster, steps, outcome, cents, edits):
    bank = Bank()
    payouts = Workflows("payouts")
    payouts.started_by(bank.accounts)

    @payouts.workflow("payout")
    async def payout(run: WorkflowRun) -> None:
        bank.runs[run.id] = 1

    @bank.app.on("pay")
    async def pay(request: Request) -> None:
        own = bank.accounts.of(request)
        held = own.state
        await trio.sleep(1)
        for number, step in enumerate(steps.split()):
            match step:
                case "edit":
                    await payout.start(own, str(number))
                    bank.bookings.of(request).append(1)
                case "book":
                    bank.bookings.of(request).append(1)
                case "old":
                    held.cents = 0
                case "new":
                    own.state.cents += 1
                case "read":
                    assert own.state is not held
                case "wait":
                    await trio.sleep(1)
                case "checkpoint":
                    await own.checkpoint()

    await bank.start(cluster, payouts)
    assert await bank.beside([pay], ["delete"]) == [outcome]
    await trio.sleep(5)
    assert (await bank.act(), await bank.act(bank.booked), len(bank.runs)) == (cents, edits, edits)


@pytest.mark.parametrize(("writes", "seen"), [(True, [20, 0]), (False, [20])])
async def test_only_a_transaction_that_has_not_written_raises_an_error_from_a_deleted_object(cluster, writes, seen):
    bank = Bank()
    balances = []

    @bank.app.on("refuse", once=True)
    async def refuse(request: Request) -> None:
        own = bank.accounts.of(request)
        held = own.state
        await trio.sleep(1)
        if writes:
            await own.forget_reminder("due")
        balances.append(held.cents)
        raise Refused

    await bank.start(cluster)
    with pytest.RaisesGroup(Refused):
        await bank.beside([refuse], ["delete add", ""])
    assert balances == seen


@pytest.mark.parametrize(
    ("steps", "acts", "outcome", "cents"),
    [
        ("wait old checkpoint", [], None, 110),
        ("wait old checkpoint", ["add"], OwnershipLost, 10),
        ("wait forget old", ["add"], OwnershipLost, 10),
        ("wait checkpoint old new", ["add"], OwnershipLost, 10),
        ("wait old", ["add"], None, 10),
        ("wait checkpoint", ["add"], None, 10),
        ("wait old new checkpoint", ["add"], None, 11),
        ("wait checkpoint delete old", ["add"], None, 0),
        ("old wait checkpoint", ["add"], OwnershipLost, 10),
        ("new wait checkpoint", ["add"], OwnershipLost, 10),
        ("assign wait checkpoint", ["add"], OwnershipLost, 10),
        ("assign wait checkpoint", [], None, 5),
        ("assign checkpoint wait checkpoint", ["add"], None, 15),
        ("old wait assign checkpoint", ["add"], None, 5),
    ],
)
async def test_a_deleter_fails_if_its_checkpoint_is_too_late_for_its_change(cluster, steps, acts, outcome, cents):
    bank = Bank()

    @bank.app.on("reopen")
    async def reopen(request: Request) -> None:
        own = bank.accounts.of(request)
        held = own.state
        await own.delete()
        for step in steps.split():
            match step:
                case "old":
                    held.cents += 100
                case "new":
                    own.state.cents += 1
                case "assign":
                    own.state = type(held)(cents=5)
                case "wait":
                    await trio.sleep(1)
                case "forget":
                    await own.forget_reminder("due")
                case _:
                    await getattr(own, step)()

    await bank.start(cluster)
    assert await bank.beside([reopen], acts) == [outcome]
    assert await bank.act() == cents


async def test_a_balance_that_was_held_through_its_deletion_is_not_paid_again(cluster):
    bank = Bank()

    @bank.app.on("close", once=True)
    async def close(request: Request) -> int:
        account = bank.accounts.of(request).state
        await trio.sleep(1)
        await bank.accounts.of(request).delete()
        return account.cents

    await bank.start(cluster)
    assert await bank.beside([close], ["delete", ""]) == [0]


@pytest.mark.parametrize("is_saved", [True, False])
async def test_a_handler_fails_if_its_change_is_dropped_with_an_invalid_state(cluster, is_saved):
    bank = Bank()

    @bank.app.on("early")
    async def early(request: Request) -> None:
        bank.accounts.of(request).state.cents += 100
        await trio.sleep(1)

    await bank.start(cluster)
    assert await bank.beside([early], [""] * is_saved + [bank.spoil, ""]) == [None if is_saved else OwnershipLost]
    assert await bank.act() == (110 if is_saved else 10)


async def test_the_undo_of_a_handler_that_finds_an_invalid_state_keeps_the_writes_of_others(cluster):
    bank = Bank()
    deposit = bank.deposit("anew", once=True)
    await bank.start(cluster)
    await bank.beside([deposit], ["add", bank.spoil])
    assert await bank.act() == 20


async def wait_for_twenty(own):
    async for committed in own.changes():
        if committed.cents == 20:
            return


@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize("follows_in_task", [True, False])
@pytest.mark.parametrize(
    ("how", "what", "outcome", "left"),
    [
        ("held", "raise", 120, 120),
        ("held", "add raise", OwnershipLost, 20),
        ("unsaved", "add raise", OwnershipLost, 20),
        ("anew", "add raise", 120, 120),
        ("anew", "spoil", 120, 120),
    ],
)
@BOTH_UNDOS
async def test_a_handler_that_has_given_its_turn_back_saves_no_change_of_a_replaced_object(
    cluster, durable, follows_in_task, how, what, outcome, left, kind
):
    if kind is Account:
        outcome = left = 120
    bank = Bank(kind, one_at_a_time=True, durable=durable)

    @bank.app.on("bonus")
    async def bonus(request: Request) -> int:
        own = bank.accounts.of(request)
        account = own.state
        if follows_in_task:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait_for_twenty, own)
        else:
            await wait_for_twenty(own)
        account = own.state if how == "anew" else account
        account.cents += 100
        if how != "unsaved":
            await own.checkpoint()
            bank.runs["checkpoints"] += 1
        return account.cents

    await bank.start(cluster)
    assert await bank.beside([bonus], [bank.spoil if what == "spoil" else what, "add"]) == [outcome]
    assert (await bank.act(), bank.runs["checkpoints"]) == (left, int(outcome == 120 and how != "unsaved"))


@pytest.mark.parametrize("durable", [True, False])
async def test_the_stream_of_a_follower_saves_no_change_of_an_object_that_was_replaced_before(cluster, durable):
    bank = Bank(IndexedAccount, one_at_a_time=True, durable=durable)

    @bank.app.on("bonus")
    async def bonus(request: Request) -> Reply[None]:
        own = bank.accounts.of(request)
        account = own.state
        await wait_for_twenty(own)

        async def pay(stream):
            account.cents += 100
            await own.checkpoint()
            await stream.send(b"paid")

        return Reply(None, streams={"paid": pay})

    await bank.start(cluster)
    async with bank.node.open(bonus, "ada") as call:
        await bank.beside([], ["add raise", "add"])
        paid = (await call.result()).streams["paid"]
        with pytest.raises(CallError, match="its source failed: OwnershipLost"):
            await paid.receive()


async def test_a_follower_that_only_reads_outlasts_an_invalid_state_and_a_deleted_one_that_is_used_up(cluster):
    bank = Bank(one_at_a_time=True)

    @bank.app.on("poll")
    async def poll(request: Request) -> int:
        own = bank.accounts.of(request)
        own.changes()
        for _ in range(15):
            await trio.sleep(0.2)
            cents = own.state.cents
        return cents

    @bank.app.on("close")
    async def close(request: Request) -> None:
        own = bank.accounts.of(request)
        own.changes()
        await trio.sleep(1)
        account = own.state
        await own.delete()
        await bank.act("add add")
        account.cents = 0

    await bank.start(cluster)
    assert await bank.beside([poll, close], [bank.spoil, ""]) == [20, None]


async def test_a_reminder_that_has_given_its_turn_back_runs_again_if_its_object_was_replaced(cluster):
    bank = Bank(IndexedAccount, one_at_a_time=True)

    @bank.accounts.on_reminder("due")
    async def due(request: Request, reminder: Reminder) -> None:
        account = bank.accounts.of(request).state
        await wait_for_twenty(bank.accounts.of(request))
        account.cents += 100

    await bank.start(cluster)
    await bank.act("0")
    await bank.beside([], ["add raise", "add"])
    await trio.sleep(5)
    assert await bank.act() == 120


async def test_a_stream_that_has_given_its_turn_back_reports_no_change_of_a_replaced_object(cluster):
    bank = Bank(IndexedAccount, one_at_a_time=True)

    @bank.app.on("interest")
    async def interest(request: Request) -> AsyncIterator[int]:
        account = bank.accounts.of(request).state
        async for _ in bank.accounts.of(request).changes():
            account.cents += 1
            yield account.cents
            await trio.sleep(1)

    await bank.start(cluster)
    async with bank.node.open(interest, "ada") as balances:
        assert await anext(balances) == 11
        await bank.act("add raise")
        with pytest.raises(OwnershipLost, match="went back to an earlier state"):
            await anext(balances)


@pytest.mark.parametrize(("what", "saved", "left"), [("raise", [110], 110), ("add raise", [], 10)])
@pytest.mark.parametrize("turns", [True, False])
@pytest.mark.parametrize("reader", ["stream", "handler", "slow handler"])
@BOTH_UNDOS
async def test_the_stream_of_a_reply_saves_no_change_of_a_replaced_object(
    cluster, turns, reader, what, saved, left, kind
):
    if kind is Account:
        saved, left = [110], 110
    bank = Bank(kind, one_at_a_time=turns)
    acknowledged = []

    @bank.app.on("bonus")
    async def bonus(request: Request) -> Reply[None]:
        own = bank.accounts.of(request)
        given = None if reader == "stream" else own.state
        if reader == "slow handler":  # the other call then runs before the stream begins
            await trio.sleep(1)

        async def pay(stream):
            account = given or own.state
            await trio.sleep(1)
            account.cents += 100
            await own.checkpoint()
            acknowledged.append(account.cents)

        return Reply(None, streams={"paid": pay})

    await bank.start(cluster)
    async with bank.node.open(bonus, "ada") as call:
        await bank.beside([], [what])
        await call.result()
        await trio.sleep(2)
    assert (acknowledged, await bank.act()) == (saved, left)


async def test_the_stream_of_a_reply_may_use_up_the_state_that_its_handler_has_deleted(cluster):
    bank = Bank(one_at_a_time=True)

    @bank.app.on("close")
    async def close(request: Request) -> Reply[None]:
        account = bank.accounts.of(request).state
        await bank.accounts.of(request).delete()

        async def pay(stream):
            await trio.sleep(1)
            account.cents = 0
            await stream.send(b"paid")

        return Reply(None, streams={"paid": pay})

    await bank.start(cluster)
    async with bank.node.open(close, "ada") as call:
        await bank.beside([], ["add"])
        assert await (await call.result()).streams["paid"].receive() == b"paid"


@pytest.mark.parametrize("index", [0, 7, 8])
async def test_each_replaced_object_is_checked(cluster, index):
    bank = Bank(IndexedAccount)

    @bank.app.on("collect")
    async def collect(request: Request) -> None:
        held = []
        for _ in range(9):
            held.append(bank.accounts.of(request).state)
            await bank.act("add raise")
        held[index].cents += 100

    await bank.start(cluster)
    assert (await bank.beside([collect], []), await bank.act()) == ([OwnershipLost], 10)


# ----------------------------------------------------------------------------------------------------------- reminders


@ONCE
async def test_a_reminder_whose_change_is_in_a_replaced_object_runs_again(cluster, once):
    bank = Bank(IndexedAccount)

    @bank.accounts.on_reminder("due", once=once)
    async def due(request: Request, reminder: Reminder) -> None:
        account = bank.accounts.of(request).state
        await trio.sleep(1)
        account.cents += 100

    await bank.start(cluster)
    await bank.act("0")
    await bank.beside([], ["add raise"])
    await trio.sleep(5)
    assert await bank.act() == 110


@ONCE
@pytest.mark.parametrize("what", ["delete", "forget", "3600"])
async def test_a_reminder_does_not_begin_if_it_was_removed_while_its_attempt_was_counted(cluster, once, what):
    bank = Bank()

    @bank.accounts.on_reminder("due", once=once)
    async def due(request: Request, reminder: Reminder) -> None:
        bank.runs["due"] += 1

    await bank.start(cluster)
    await bank.act("1")
    with cluster.slow_storage(0.1, 0.1):
        await trio.sleep(1.1)
        await bank.act(what)
    await trio.sleep(5)
    assert not bank.runs


@ONCE
@pytest.mark.parametrize("last_act", ["returns", "reminds", "deletes"])
@pytest.mark.parametrize(("acts", "left"), [(["delete"], 0), (["delete", "add add"], 20)])
async def test_a_reminder_whose_key_was_deleted_stores_nothing(cluster, once, last_act, acts, left, caplog):
    bank = Bank()

    @bank.accounts.on_reminder("due", once=once)
    async def due(request: Request, reminder: Reminder) -> None:
        bank.runs["due"] += 1
        own = bank.accounts.of(request)
        await trio.sleep(1)
        bank.bookings.of(request).append(100)
        if last_act == "deletes":
            await own.delete()
        own.state.cents += 100
        if last_act == "reminds":
            await own.remind("due", after=1)

    await bank.start(cluster)
    caplog.clear()
    await bank.act("0")
    await bank.beside([], acts)
    await trio.sleep(5)
    assert (await bank.act(), await bank.act(bank.booked), bank.runs["due"]) == (left, 0, 1)
    assert not [one for one in caplog.records if one.levelno >= logging.WARNING]


@pytest.mark.parametrize(("what", "left"), [("add forget", 20), ("add 3600", 20), ("add", 0)])
async def test_a_transaction_deletes_its_key_only_while_its_reminder_is_set(cluster, what, left):
    bank = Bank()

    @bank.accounts.on_reminder("due", once=True)
    async def expire(request: Request, reminder: Reminder) -> None:
        await trio.sleep(1)
        bank.accounts.of(request).state.cents = -1
        await bank.accounts.of(request).delete()

    await bank.start(cluster)
    await bank.act("0")
    await bank.beside([], [what])
    await trio.sleep(5)
    assert await bank.act() == left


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

    @bank.accounts.on_reminder("due")
    async def due(request: Request, reminder: Reminder) -> None:
        bank.runs["due"] += 1

    @bank.app.on("plan", once=True)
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

    @bank.app.on("change")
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


async def test_no_handler_gets_a_first_state_that_a_pending_deletion_then_drops(cluster):
    bank = Bank()
    deletes_again = trio.Event()

    @bank.app.on("close")
    async def close(request: Request) -> None:
        await trio.sleep(0.1)
        await bank.accounts.of(request).delete()
        deletes_again.set()
        await bank.accounts.of(request).delete()

    @bank.app.on("deposit")
    async def deposit(request: Request) -> int:
        await deletes_again.wait()
        await trio.sleep(0.1)
        bank.accounts.of(request).state.cents += 100
        return bank.accounts.of(request).state.cents

    await bank.start(cluster)
    with cluster.slow_storage(0.5, 0.5):
        _, answer = await bank.beside([close, deposit], [""])
    assert (answer, await bank.act()) == (OwnershipLost, 0)
