"""The calls of a reminder count once, however late swimring repeats the reminder."""

from __future__ import annotations

from contextlib import nullcontext, suppress

import pytest
import trio

from swimring import CallError, ConfigError, NodeClosed, Overloaded, Request, StorageError
from swimring.ownership.expiry import clean_up
from swimring.ownership.leases import open_records
from swimring.rpc import AttemptCalls
from swimring.rpc.deduplication import rules
from swimring.state import RECEIPTS_LAST, CallAnswers
from swimring.state.deduplication import table
from swimring.testing import dice, open_sim_cluster, run_simulation
from tests.support.state.durable_chats import PlainStorage, stored_records
from tests.support.state.late_orders import Poor, Shop, outcomes


def events(caplog, name):
    return [record.getMessage() for record in caplog.records if getattr(record, "event", "") == name]


async def bank_is_down(shop, *, crash=False, pad=0):
    """An order debits 100 and waits for a bank that is down for minutes; return what the wallet has spent."""
    answers = set()

    async def work(request, _reminder):
        answers.add((await request.node.call(shop.debit, "ada", 100, pad))[0])
        if trio.current_time() < began + 200:
            if crash:
                await trio.sleep_forever()
            raise ConnectionError

    shop.work = work
    async with open_sim_cluster() as cluster:
        (wallets,) = await cluster.start(1, shop.wallets)
        (orders,) = await cluster.start(1, shop.orders)
        await cluster.settled()
        began = trio.current_time()
        await wallets.node.call(shop.place, "o1")
        await trio.sleep(1)
        if crash:
            orders.crash()
        await shop.forget(wallets.node)
        await trio.sleep_until(began + 201)
        if crash:
            await orders.restart()
        await trio.sleep(70)
        assert shop.finished["o1"] == 1
        total = await wallets.node.call(shop.total, "ada")
        assert max(answers) == total
        return total


@pytest.mark.parametrize("durable", [True, False])
def test_a_reminder_that_fails_for_minutes_debits_once(seed, durable, caplog):
    assert run_simulation(bank_is_down, Shop(durable=durable), seed=seed) == 100
    assert events(caplog, "once.uncertain") == events(caplog, "once.ambiguous") == []


@pytest.mark.parametrize("how", [{"crash": True}, {"pad": 5_000}], ids=["cut off", "too large to note"])
def test_a_durable_key_answers_an_attempt_without_notes_from_its_receipt(seed, how, caplog):
    assert run_simulation(lambda: bank_is_down(Shop(), **how), seed=seed) == 100
    assert events(caplog, "once.uncertain") == []


def test_a_key_in_memory_runs_the_call_of_an_attempt_without_notes_and_that_is_logged(caplog):
    assert run_simulation(lambda: bank_is_down(Shop(durable=False), crash=True), seed=0) == 200
    assert "wallets:debit of key 'ada' may count twice" in events(caplog, "once.uncertain")[0]


@pytest.mark.parametrize(
    ("place", "name", "bug", "how"),
    [
        (CallAnswers, "may_have_receipt", lambda *_: False, {"crash": True}),
        (AttemptCalls, "_age_to_send", lambda *_: None, {"crash": True}),
        (AttemptCalls, "notes", lambda *_, **__: b"", {}),
    ],
    ids=["no receipt is read", "no age", "no notes"],
)
def test_each_rule_is_needed(place, name, bug, how, monkeypatch):
    monkeypatch.setattr(place, name, bug)
    assert run_simulation(lambda: bank_is_down(Shop(durable=bool(how)), **how), seed=0) > 100


@pytest.mark.quick
async def test_a_call_that_got_no_answer_is_refused_when_its_key_cannot_tell(cluster):
    shop, failures = Shop(durable=False), []

    async def work(request, reminder):
        if reminder.attempt == 1:
            with cluster.latency(1, 1), trio.move_on_after(1.5):
                await request.node.call(shop.debit, "ada", 100)
        if trio.current_time() < 200:
            raise ConnectionError
        try:
            await request.node.call(shop.debit, "bob", 5)  # no attempt has sent this one
            await request.node.call(shop.debit, "ada", 100)
        except Overloaded as error:
            failures.append(error.maybe_executed)

    shop.work = work
    (wallets,) = await cluster.start(1, shop.wallets)
    await cluster.start(1, shop.orders)
    await cluster.settled()
    await wallets.node.call(shop.place, "o1")
    await trio.sleep(5)
    await shop.forget(wallets.node)
    await shop.forget(wallets.node, "bob")
    await trio.sleep(200)
    assert failures == [True]
    assert [await wallets.node.call(shop.total, key) for key in ("ada", "bob")] == [100, 5]


async def test_an_attempt_that_goes_on_after_a_pause_of_its_node_does_not_debit_again(cluster, seed):
    shop = Shop()

    async def work(request, reminder):
        with trio.CancelScope(shield=True):
            await trio.sleep(1)
            await request.node.call(shop.debit, "ada", 100)

    shop.work = work
    (wallets,) = await cluster.start(1, shop.wallets)
    await cluster.start(2, shop.orders)
    await cluster.settled()
    await wallets.node.call(shop.place, "o1")
    await trio.sleep(0.5)
    (first := cluster.owner_of("o1", shop.orders)).pause()
    await trio.sleep(90)
    assert shop.finished["o1"] == 1
    await shop.forget(wallets.node)
    first.resume()
    await trio.sleep(30)
    assert await wallets.node.call(shop.total, "ada") == 100


def shorten_receipts(monkeypatch, seconds):
    monkeypatch.setattr(table, "RECEIPTS_LAST", seconds)
    monkeypatch.setattr(rules, "OLDEST_AGE", rules.OLDEST_AGE - RECEIPTS_LAST + seconds)


@pytest.mark.parametrize(("durable", "receipts_last"), [(True, 1_000), (True, 100), (False, 1_000)])
async def test_an_error_that_passes_is_not_the_answer_for_ever(cluster, durable, receipts_last, monkeypatch):
    shorten_receipts(monkeypatch, receipts_last)
    shop = Shop(durable=durable)
    shop.work, shop.is_poor = lambda request, _: request.node.call(shop.debit, "ada", 100), True
    (one,) = await cluster.start(1, shop.wallets, shop.orders)
    await one.node.call(shop.place, "o1")
    await shop.forget(one.node)
    await trio.sleep(10)
    shop.is_poor = False
    await trio.sleep(70)
    assert (shop.finished["o1"], await one.node.call(shop.total, "ada")) == (1, 100)


async def test_the_calls_of_a_called_handler_count_once_and_its_failed_ones_are_tried_again(cluster):
    shop = Shop()

    @shop.wallets.on("split", once=True, cancellable=True)
    async def split(request: Request) -> None:
        await request.node.call(shop.debit, "ada", -30)
        await request.node.call(shop.debit, "bob", 70)

    shop.work, shop.is_poor = lambda request, _: request.node.call(split, "bill"), True
    (one,) = await cluster.start(1, shop.wallets, shop.orders)
    await one.node.call(shop.place, "o1")
    await trio.sleep(1)
    for _ in range(2):
        await shop.forget(one.node)
    shop.is_poor = False
    await trio.sleep(140)
    assert shop.finished["o1"] == 1
    assert [await one.node.call(shop.total, key) for key in ("ada", "bob")] == [-30, 70]


def test_a_reminder_that_resumes_or_polls_loses_no_call_and_is_warned(caplog):
    assert list(outcomes().values()) == [10, 10, 1, 1]
    warnings = events(caplog, "once.ambiguous")
    assert len(warnings) == 4
    assert all("repeated_as" in one and "workflows" in one for one in warnings)


async def test_a_polling_call_that_has_taken_effect_in_an_attempt_without_notes_counts_once(cluster):
    shop, prices = Shop(), [0, 100]

    @shop.wallets.on("take", once=True)
    async def take(request: Request) -> bool:
        shop.spent.of(request).state += prices[0]
        return bool(prices[0])

    async def work(request, _reminder):
        if not await request.node.call(take, "ada"):
            raise ConnectionError
        if trio.current_time() < 200:
            await trio.sleep_forever()

    shop.work = work
    (wallets,) = await cluster.start(1, shop.wallets)
    (orders,) = await cluster.start(1, shop.orders)
    await cluster.settled()
    await wallets.node.call(shop.place, "o1")
    await trio.sleep(1)
    await shop.forget(wallets.node)
    prices.pop(0)
    await trio.sleep(70)
    assert await wallets.node.call(shop.total, "ada") == 100
    orders.crash()
    await shop.forget(wallets.node)
    await trio.sleep_until(201)
    await orders.restart()
    await trio.sleep(70)
    assert (shop.finished["o1"], await wallets.node.call(shop.total, "ada")) == (1, 100)


async def test_a_reminder_that_was_cut_off_once_polls_for_longer_than_receipts_last(cluster, monkeypatch):
    shorten_receipts(monkeypatch, 100)
    shop = Shop()

    async def work(request, reminder):
        if reminder.attempt == 1:
            await trio.sleep_forever()
        if not await request.node.call(shop.has_spent, "ada"):
            raise ConnectionError

    shop.work = work
    (one,) = await cluster.start(1, shop.wallets, shop.orders)
    await one.node.call(shop.place, "o1")
    await trio.sleep(1)
    await cluster.power_cut()
    await trio.sleep(140)
    await shop.forget(one.node)
    await one.node.call(shop.debit, "ada", 1)
    await trio.sleep(100)
    assert shop.finished["o1"] == 1


async def test_a_job_that_saves_its_progress_loses_no_call_when_its_node_crashes(cluster, seed):
    shop = Shop()

    async def work(request, _reminder):
        own = shop.progress.of(request)
        while own.state < 30:
            await request.node.call(shop.debit, "ada", 1)
            own.state += 1
            await own.checkpoint()
            await trio.sleep(10)

    shop.work = work
    (wallets,) = await cluster.start(1, shop.wallets)
    await cluster.start(2, shop.orders)
    await cluster.settled()
    await wallets.node.call(shop.place, "o1")
    await trio.sleep(195)
    cluster.owner_of("o1", shop.orders).crash()
    await trio.sleep(160)
    assert (shop.finished["o1"], await wallets.node.call(shop.total, "ada")) == (1, 30)


# ------------------------------------------------------------------------------------------- named calls with an age


@pytest.mark.quick
@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_durable_key_gives_the_first_answer_after_any_pause_and_after_its_deletion(cluster, is_deleted):
    shop = Shop()
    (one,) = await cluster.start(1, shop.wallets)
    assert await one.node.repeated_as("order", age=0).call(shop.debit, "ada", 100) == (100, "")
    await shop.forget(one.node)
    if is_deleted:
        await one.node.call(shop.close, "ada")
    await cluster.power_cut()
    assert await one.node.repeated_as("order", age=86_400).call(shop.debit, "ada", 100) == (100, "")
    assert shop.runs[100] == 1
    await one.node.repeated_as("never sent", age=86_400).call(shop.debit, "ada", 100)
    assert shop.runs[100] == 2
    with pytest.raises(Overloaded, match="seven days") as refused:
        await one.node.repeated_as("too old", age=8 * 86_400).call(shop.debit, "ada", 100)
    assert refused.value.maybe_executed


async def test_a_key_in_memory_refuses_a_late_repetition_with_an_age(cluster):
    shop = Shop(durable=False)
    (one,) = await cluster.start(1, shop.wallets)
    await one.node.repeated_as("order", age=0).call(shop.debit, "ada", 100)
    await shop.forget(one.node)
    with pytest.raises(Overloaded, match="not known any more"):
        await one.node.repeated_as("order", age=62).call(shop.debit, "ada", 100)


async def test_a_name_without_an_age_leaves_a_receipt(cluster):
    shop = Shop()
    (one,) = await cluster.start(1, shop.wallets)
    await one.node.repeated_as("order").call(shop.debit, "ada", 100)
    await shop.forget(one.node)
    assert stored_records(cluster) == 2  # that of its answer, and that of its place


@pytest.mark.parametrize("one_at_a_time", [True, False])
async def test_answers_that_others_push_out_of_a_busy_key_become_receipts(cluster, one_at_a_time):
    shop = Shop(one_at_a_time=one_at_a_time)
    (one,) = await cluster.start(1, shop.wallets)
    for age in (0, 5, 5):
        async with trio.open_nursery() as nursery:
            for number in [*range(60)] * (1 + bool(age)):
                nursery.start_soon(one.node.repeated_as(f"o{number}", age=age).call, shop.debit, "ada", 1, 4_000)
    assert await one.node.call(shop.total, "ada") == 60


async def test_receipts_end_and_their_table_stays_flat_under_churn(cluster, monkeypatch):
    monkeypatch.setattr(open_records, "RECEIPT_LASTS", 300)
    monkeypatch.setattr(clean_up, "PURGE_INTERVAL", 60)
    shop, counts = Shop(), []
    (one,) = await cluster.start(1, shop.wallets)
    for number in range(100):
        await one.node.repeated_as(f"o{number}", age=0).call(shop.debit, f"k{number % 3}", 1)
        await trio.sleep(15)
        counts.append(stored_records(cluster))
    assert 30 <= min(counts[40:]) <= max(counts) <= 60  # each call leaves two
    assert RECEIPTS_LAST < clean_up.PURGE_DELAY


async def test_a_node_without_the_table_warns_once_and_follows_the_rule_for_keys_in_memory(cluster, caplog):
    shop = Shop()
    (one,) = await cluster.start(1, shop.wallets, storage=PlainStorage(cluster.database.connect("n1")))
    for key in ("ada", "bob"):
        await one.node.repeated_as("order", age=0).call(shop.debit, key, 100)
    await shop.forget(one.node)
    with pytest.raises(Overloaded, match="not known any more"):
        await one.node.repeated_as("order", age=62).call(shop.debit, "ada", 100)
    assert len(events(caplog, "once.no_receipts")) == 1


@pytest.mark.parametrize("is_refused", [False, True])
async def test_a_builtin_storage_that_cannot_get_its_table_stops_the_start(cluster, caplog, is_refused):
    shop, storage = Shop(), cluster.database.connect("n1")
    errors = [StorageError(storage.name, "the connection was lost")] * 3
    if is_refused:
        errors = [ConfigError("storage", storage.name, "An administrator creates them with: CREATE TABLE")]

    async def prepare_records():
        if errors:
            raise errors.pop()

    storage.prepare_records = prepare_records
    refusal = pytest.RaisesGroup(pytest.RaisesExc(ConfigError, match="CREATE TABLE"), flatten_subgroups=True)
    with refusal if is_refused else nullcontext():
        await cluster.start(1, shop.wallets, storage=storage)
    assert events(caplog, "once.no_receipts") == []


async def test_what_a_node_without_receipts_has_dropped_is_unknown_until_that_is_long_ago(cluster):
    shop = Shop(idle=1)
    (new,) = await cluster.start(1, shop.wallets)
    began = trio.current_time()
    await new.node.repeated_as("first", age=0).call(shop.debit, "ada", 100)
    await shop.forget(new.node)
    await new.drain()
    (old,) = await cluster.start(1, shop.wallets, storage=PlainStorage(cluster.database.connect("n2")))
    await old.node.repeated_as("second", age=0).call(shop.debit, "ada", 100, 40_000)
    await old.node.call(shop.debit, "ada", 0, 40_000)
    await old.drain()
    node = await new.restart()
    with pytest.raises(Overloaded, match="not known any more"):
        await node.repeated_as("second", age=trio.current_time() - began).call(shop.debit, "ada", 100)
    await trio.sleep(200)  # the key is closed meanwhile
    await node.repeated_as("third", age=90).call(shop.debit, "ada", 7)
    assert shop.runs[7] == 1


async def test_a_key_that_was_imported_without_its_answers_runs_no_late_repetition(cluster):
    shop = Shop()
    (one,) = await cluster.start(1, shop.wallets)
    await one.node.repeated_as("order", age=0).call(shop.debit, "ada", 100)
    fields = {"ns": "swimring", "service": "wallets"}
    state, reminders, *_ = await one.node.request({**fields, "cmd": "read_key", "of": b"ada"})
    fields |= {"state": state, "reminders": reminders, "replace": False}
    await one.node.request({**fields, "cmd": "write_state", "of": b"copy"})
    with pytest.raises(Overloaded, match="not known any more"):
        await one.node.repeated_as("order", age=600).call(shop.debit, "copy", 100)
    await trio.sleep(600)
    assert await one.node.repeated_as("later order", age=600).call(shop.debit, "copy", 1) == (101, "")


async def test_an_answer_that_was_forgotten_in_memory_during_a_roll_is_unknown_however_old_the_row_is(cluster):
    old, new = Shop(durable=False), Shop()
    (stays,) = await cluster.start(1, old.wallets)
    (updated,) = await cluster.start(1, new.wallets)
    await cluster.settled()
    key = next(key for number in range(99) if cluster.owner_of(key := f"k{number}", "wallets") is updated)
    await stays.node.call(old.debit, key, 1)
    await updated.drain()
    await trio.sleep(200)
    await stays.node.repeated_as("order", age=0).call(old.debit, key, 100)
    began = trio.current_time()
    await old.forget(stays.node, key)
    await updated.restart()
    await trio.sleep(30)
    assert cluster.owner_of(key, "wallets") is updated
    with pytest.raises(Overloaded, match="not known any more"):
        await stays.node.repeated_as("order", age=trio.current_time() - began).call(old.debit, key, 100)


@pytest.mark.parametrize(("age", "stored_errors"), [(-1, 0), (float("nan"), 0), (float("inf"), 0), (None, 1), (1, -1)])
async def test_a_wrong_age_is_refused(cluster, age, stored_errors):
    (one,) = await cluster.start(1, Shop().wallets)
    with pytest.raises(ValueError, match="age"):
        one.node.repeated_as("order", age=age, stored_errors=stored_errors)


# ---------------------------------------------------------------------------------------------------- random faults


@pytest.mark.invariant
@pytest.mark.costly
async def test_each_order_debits_once_under_random_faults_and_a_long_outage(cluster, seed):
    shop, rng, placed = Shop(), dice("orders"), set()

    async def work(request, _reminder):
        await request.node.call(shop.debit, "ada", 1 << int(request.key))
        await trio.sleep(rng.uniform(0, 3))
        if trio.current_time() < 130:
            raise ConnectionError

    async def place_orders():
        for number in range(12):
            shop.is_poor = rng.random() < 0.3
            with suppress(CallError, NodeClosed, Poor), trio.move_on_after(8):
                node = rng.choice(cluster.askers).node
                await node.call(shop.place, number)
                placed.add(number)
                await node.call(shop.debit, "ada", 0)
            await trio.sleep(8)
        shop.is_poor = False

    shop.work = work
    nodes = await cluster.start(3, shop.wallets, shop.orders)
    await cluster.settled()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(place_orders)
        await cluster.random_faults(100)
    await cluster.settled()
    await trio.sleep_until(300)
    # Each order debits one bit, so a second debit carries into the bit of another order.
    started = sum(1 << number for number in range(12) if shop.runs[1 << number])
    assert await nodes[0].node.call(shop.total, "ada") == started
    assert all(shop.runs[1 << number] for number in placed)
