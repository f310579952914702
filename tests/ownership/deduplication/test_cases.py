"""The cases that `swimring/ownership/deduplication/__init__.py` names."""

import struct

import pytest
import trio

from swimring import HandlerFailed, Overloaded, Request, Service
from swimring.identity import FIRST_NAMED, CallId, TwofoldCallId
from swimring.ownership.deduplication.abandoned_calls import REPEATED_WITHIN
from swimring.state import KEPT_FOR, LONGEST_WAY, MAX_ANSWERS_BYTES, AnswerForgotten, CallAnswers
from tests.support.state.one_key import Declined, open_key


def attempt(number=1, *, age=None, caller=b"a caller"):
    return {"access": "once", "call_id": CallId(caller=caller, number=number, age=age)}


async def add(own):
    own.state.cents += 1
    return own.state.cents


async def decline(_own):
    raise Declined


async def test_repeated_call(autojump_clock, monkeypatch):
    async with open_key(monkeypatch) as key:
        outcomes = await key.race((add, attempt(1)), (add, attempt(2)), (add, attempt(1, age=2.0)))
        assert (outcomes, key.commits) == ([11, 12, 11], [11, 12])


async def test_concurrent_deliveries(autojump_clock, monkeypatch):
    async def add_slowly(own):
        began.append(trio.current_time())
        await trio.sleep(5)
        return await add(own)

    began = []
    async with open_key(monkeypatch, one_at_a_time=False) as key:
        outcomes = await key.race((add_slowly, attempt(1)), (add_slowly, attempt(2)), (add_slowly, attempt(1)))
        assert outcomes == [11, 12, 11]
        assert len(began) == 2


async def test_failed_delivery(autojump_clock, monkeypatch):
    async with open_key(monkeypatch) as key:
        declined, added = await key.race((decline, attempt()), (add, attempt()))
        assert (type(declined), added) == (Declined, 11)


async def test_overtaken_delivery(autojump_clock, monkeypatch):
    async with open_key(monkeypatch) as key:
        repetition, first = await key.race((decline, attempt(age=1.0)), (add, attempt()))
        assert (type(repetition), type(first)) == (Declined, HandlerFailed)
        assert (key.commits, await key.cents()) == ([10], 10)


async def test_an_error_that_claims_nothing_is_not_stored(autojump_clock, monkeypatch):
    async def meet_overload(_own):
        raise Overloaded("another key is busy")

    async with open_key(monkeypatch) as key:
        _, added = await key.race((meet_overload, attempt(age=1.0)), (add, attempt(age=2.0)))
        assert added == 11


async def test_forgotten_answer(autojump_clock, monkeypatch):
    async with open_key(monkeypatch) as key:
        await key.run(add, **attempt())
        await trio.sleep(KEPT_FOR + 1)
        await key.run(add, **attempt(caller=b"an other"))
        refusal = await key.outcome(add, **attempt(age=KEPT_FOR + 2))
        assert (type(refusal), refusal.maybe_executed) == (Overloaded, True)
        assert await key.cents() == 12


@pytest.mark.parametrize(("pause", "answer"), [(KEPT_FOR - 5, 11), (KEPT_FOR + 1, 13)])
async def test_expired_name(autojump_clock, monkeypatch, caplog, pause, answer):
    async with open_key(monkeypatch) as key:
        await key.run(add, **attempt(FIRST_NAMED))
        await trio.sleep(pause)
        await key.run(add, **attempt(caller=b"an other"))
        assert (await key.outcome(add, **attempt(FIRST_NAMED)), caplog.records) == (answer, [])


@pytest.mark.parametrize("one_at_a_time", [True, False])
async def test_changed_bytes(autojump_clock, monkeypatch, one_at_a_time):
    async def add_slowly(own):
        await trio.sleep(5)
        return await add(own)

    def sent_as(first_hash, second_hash):
        return add_slowly, {
            "access": "once",
            "call_id": TwofoldCallId(caller=first_hash, number=1, meaning=second_hash),
        }

    async with open_key(monkeypatch, one_at_a_time=one_at_a_time) as key:
        calls = sent_as(b"old form", b"one sum "), sent_as(b"new form", b"one sum "), sent_as(b"its form", b"next sum")
        assert await key.race(*calls) == [11, 11, 12]


@pytest.mark.parametrize(
    ("name", "then", "is_logged"),
    [(None, "hangs", True), (None, "raises", False), ("order 7", "hangs", True), ("order 7", "is repeated", False)],
)
async def test_abandoned_call(cluster, caplog, name, then, is_logged):
    app = Service("bank", errors=[Declined])
    app.own_keys(int, replicas=0)
    runs = []

    @app.on("credit", once=True)
    async def credit(request: Request) -> None:
        request.own.state += 1

    @app.on("pay", once=True, cancellable=True)
    async def pay(request: Request) -> None:
        runs.append(await request.node.call(credit, "shop"))
        if then == "raises":
            raise Declined
        if len(runs) == 1:
            await trio.sleep_forever()

    [host] = await cluster.start(1, app)
    caller = host.node if name is None else host.node.repeated_as(name)
    with trio.move_on_after(1), pytest.raises(Declined):
        await caller.call(pay, "ada")
    if then == "is repeated":
        await caller.call(pay, "ada")
    await trio.sleep(REPEATED_WITHIN + 1)
    events = [getattr(record, "event", None) for record in caplog.records]
    assert events.count("once.abandoned") == is_logged


async def test_calls_without_a_name_each_count_and_are_served_beside_named_ones(cluster):
    app = Service("bank")
    app.own_keys(int, replicas=0)

    @app.on("pay", once=True)
    async def pay(request: Request) -> int:
        request.own.state += 1
        return request.own.state

    [host] = await cluster.start(1, app)
    names = None, None, "", "", "order 1", "order 1"
    assert [await host.node.repeated_as(name).call(pay, "ada") for name in names] == [1, 2, 3, 4, 5, 5]
    assert await host.node.repeated_as(None, compare_fields=False, age=30).call(pay, "ada") == 6


def test_the_stored_form_of_a_table_is_that_of_all_releases():
    table = CallAnswers()
    table.use_receipts(lambda *_: None, exist=True, idle=0.0)
    table.add(CallId(caller=b"the name", number=FIRST_NAMED), bytes(MAX_ANSWERS_BYTES - 50), now=1.0)
    table.add(CallId(caller=b"a caller", number=7, lowest=7), b"ok", now=2.0)
    parts = [
        struct.pack(">qq", 2_000, 1_000),
        struct.pack(">8sqQHQIq?", b"\xff" * 8, 1_000, 0, 1, 0, 9, -(2**63), True),  # no answer lacks its receipt
        struct.pack(">8sqQHQI2s", b"a caller", 2_000, 7, 1, 7, 2, b"ok"),
        struct.pack(">8sqQHQI8s", bytes(8), 2_000, 0, 1, 59_000, 8, b"the name"),  # the digest
    ]
    stored = b"".join(parts)
    assert table.to_bytes(now=2.0) == stored
    assert CallAnswers.read(stored, now=2.0).to_bytes(now=2.0) == stored


def test_the_time_of_an_answer_without_a_receipt_moves_with_its_key():
    table = CallAnswers.read(b"malformed", now=100.0)  # so all answers up to then may lack their receipts
    table.use_receipts(lambda *_: None, exist=False, idle=0.0)
    table.add(CallId(caller=b"a caller", number=1), b"", now=200.0)
    moved = CallAnswers.read(table.to_bytes(now=200.0), now=1_200.0)
    assert moved.find(CallId(caller=b"an other", number=1, age=99 - LONGEST_WAY), now=1_200.0) is None
    with pytest.raises(AnswerForgotten):
        moved.find(CallId(caller=b"an other", number=1, age=101 - LONGEST_WAY), now=1_200.0)


@pytest.mark.parametrize("missing", [0, 1, 37])
async def test_an_answer_of_the_largest_size_is_replayed(autojump_clock, monkeypatch, missing):
    async def add_and_report(own):
        await add(own)
        return largest

    largest = bytes(MAX_ANSWERS_BYTES - missing - 3)  # CBOR adds 3 bytes
    async with open_key(monkeypatch) as key:
        outcomes = await key.race((add_and_report, attempt(1)), (add_and_report, attempt(1, age=1.0)))
        assert ([outcome == largest for outcome in outcomes], key.commits) == ([True, True], [11])
