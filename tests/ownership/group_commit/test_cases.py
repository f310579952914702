"""The cases that `swimring/ownership/group_commit/__init__.py` names."""

from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest
import trio

from swimring import Overloaded, Request, Service
from swimring.identity import CallId, Fence
from swimring.mux import encode
from swimring.ownership.group_commit.change_feed import ChangeFeed, Changes
from swimring.ownership.replication.backend import ReplicatedBackend
from swimring.state import SEND, WITHOUT_PROGRAM, StoredReminder, WriteLog
from swimring.state.group_commit import MissingKeyLog
from tests.support.state.one_key import open_key
from tests.support.state.ownership_nodes import JOURNEY

START = StoredReminder(name=SEND, due=0)

SOON = JOURNEY / 10


async def add(own):
    own.state.cents += 1
    return own.state.cents


async def add_unsaved(own):
    async with own.turn(save=False):
        return await add(own)


async def add_and_save(own):
    """Write in a turn, and wait behind it, as the end of a handler does. Here a test can cancel that wait."""
    kept = own._accessor._key.working
    async with own.turn(save=False):
        await add(own)
        kept.write()
    await kept.wait_committed()


async def add_and_give_up(own):
    with trio.move_on_after(JOURNEY / 2):
        await add_and_save(own)


def pure(number):
    return add, {"access": "pure", "call_id": CallId(caller=b"a caller", number=number)}


async def test_shared_commit(autojump_clock, monkeypatch):
    async def add_and_look(own):
        async with own.turn():
            written = await add(own)
        return key.stored_cents >= written

    async with open_key(monkeypatch, one_at_a_time=False) as key:
        assert await key.race(*[add_and_look] * 4, apart=SOON) == [True] * 4
        assert key.commits == [11, 14]


async def test_cancelled_leader(autojump_clock, monkeypatch):
    async with open_key(monkeypatch, one_at_a_time=False) as key:
        with trio.fail_after(1):
            assert await key.race(add_and_give_up, add_and_save, add_and_save, apart=SOON) == [None] * 3
        assert (key.commits, key.stored_cents) == ([11, 13], 13)


async def test_failed_commit(autojump_clock, monkeypatch):
    async def fail_once(_backend, _lease, newest):
        monkeypatch.setattr(ReplicatedBackend, "commit", commit)
        newest()
        await trio.sleep(JOURNEY)
        raise ConnectionError

    async with open_key(monkeypatch, one_at_a_time=False) as key:
        commit = ReplicatedBackend.commit
        monkeypatch.setattr(ReplicatedBackend, "commit", fail_once)
        with trio.fail_after(1):
            leader, waiter = await key.race(add_and_save, add_and_save, apart=SOON)
        assert (type(leader), waiter) == (ConnectionError, None)
        assert key.stored_cents == 12


async def test_abandoned_write(autojump_clock, monkeypatch):
    async with open_key(monkeypatch) as key:
        for cents in 11, 12:
            await key.run(add_and_give_up)
            await trio.sleep(1)
            assert key.stored_cents == cents
        assert key.commits == [11, 11, 12, 12]


async def test_a_write_that_is_abandoned_behind_a_leader_is_committed_too(autojump_clock, monkeypatch):
    async with open_key(monkeypatch, one_at_a_time=False) as key:
        await key.race(add_and_save, add_and_give_up, apart=SOON)
        await trio.sleep(1)
        assert (key.commits, key.stored_cents) == ([11, 12], 12)


async def test_an_abandoned_write_is_committed_although_a_later_call_changes_the_state(autojump_clock, monkeypatch):
    async def fail_once(_backend, _lease, newest):
        monkeypatch.setattr(ReplicatedBackend, "commit", commit)
        newest()
        await trio.sleep(JOURNEY)
        raise ConnectionError

    async def add_later(own):
        await trio.sleep(JOURNEY * 3 / 5)  # the second writer has given up, and the first still leads
        await add_unsaved(own)

    async with open_key(monkeypatch, one_at_a_time=False) as key:
        commit = ReplicatedBackend.commit
        monkeypatch.setattr(ReplicatedBackend, "commit", fail_once)
        await key.race(add_and_save, add_and_give_up, add_later, apart=SOON)
        await trio.sleep(1)
        assert (key.stored_cents, await key.cents()) == (12, 13)


async def test_each_write_counts_as_one_checkpoint_also_in_a_shared_commit(autojump_clock, monkeypatch):
    async def count(own):
        return own.checkpoints

    async with open_key(monkeypatch, one_at_a_time=False) as key:
        before = await key.run(count)
        await key.race(*[add_and_save] * 4, apart=SOON)
        assert (len(key.commits), await key.run(count), key.copy.sequence) == (2, before + 4, before + 4)


async def test_withdrawn_write(autojump_clock, monkeypatch):
    async def add_and_take_back(own):
        await add_and_give_up(own)
        async with own.turn(save=False):
            own.state.cents -= 1

    async with open_key(monkeypatch, one_at_a_time=False) as key:
        await key.run(add_and_take_back)
        await trio.sleep(1)
        assert key.commits == [11], "only the commit that was cancelled has begun"


async def test_refused_transaction(autojump_clock, monkeypatch):
    async with open_key(monkeypatch) as key:
        key.is_full = True
        outcomes = await key.race(pure(1), pure(2), apart=SOON)
        assert [type(outcome) for outcome in outcomes] == [Overloaded, Overloaded]
        assert key.commits == [11], "the second builds on the first, and fails with it"
        key.is_full = False
        assert await key.race(pure(2), pure(1)) == [11, 12], "their answers are gone too"


async def test_a_refusal_undoes_no_write_that_is_committed(autojump_clock, monkeypatch):
    async def fill(_own):
        key.is_full = True

    async with open_key(monkeypatch, one_at_a_time=False) as key:
        first, second, _ = await key.race(pure(1), pure(2), fill, apart=SOON)
        assert (first, type(second)) == (11, Overloaded)
        key.is_full = False
        assert await key.race(pure(1), pure(2)) == [11, 12]


async def test_refused_checkpoint(autojump_clock, monkeypatch):
    async with open_key(monkeypatch) as key:
        key.is_full = True
        assert isinstance(await key.outcome(add_and_save), Overloaded)
        key.is_full = False
        await key.run(add_and_save)
        assert key.stored_cents == 12


async def test_hand_off(autojump_clock, monkeypatch):
    async with open_key(monkeypatch) as key:
        await key.run(add)
        for node in key.owner, key.replica:
            node.believe(a=0, b=1)
        assert await key.replica.ownership.run(key.owned, key.key, add) == 12


async def test_the_checkpoint_of_a_deleter_gives_its_object_back_to_all_calls(autojump_clock, monkeypatch):
    async def add_later(own):
        async with own.turn():
            account = own.state
        await trio.sleep(2)
        async with own.turn():
            account.cents += 1

    async def undelete(own):
        async with own.turn():
            await own.delete()
            own.state = own.state
            await own.checkpoint()

    async with open_key(monkeypatch, one_at_a_time=False) as key:
        assert await key.race(add_later, undelete) == [None, None]
        assert key.commits == [None, 10, 11]


async def test_a_slow_follower_gets_each_pinned_state_once_and_then_the_newest(autojump_clock):
    def copy_of(number):
        version = Fence(1, "a"), number
        return SimpleNamespace(state=b"%d" % number, version=version, last_write=version, is_deleted=False)

    feed = ChangeFeed(copy_of(0), load=int, moved=AssertionError)
    follower = Changes(feed)
    assert await anext(follower) == 0
    for number, pins in (1, 2), (2, 0), (3, 1), (4, 0), (5, 0):
        feed.publish(copy_of(number))
        for _ in range(pins):
            feed.pin()
    with trio.fail_after(1):
        assert [await anext(follower) for _ in range(3)] == [1, 3, 5]


async def test_a_commit_of_records_wakes_all_of_their_followers(cluster):
    app = Service("chat")
    posts = app.own_keys(int, durable=True).records("posts", str)

    @app.on("say", once=True)
    async def say(request: Request, text: str) -> None:
        posts.of(request).append(text)

    @app.on("watch", idempotent=True)
    async def watch(request: Request) -> AsyncIterator[str]:
        async for record in posts.of(request).follow():
            yield record.value

    [host] = await cluster.start(1, app)
    await host.node.call(say, "room", "first")
    async with host.node.open(watch, "room") as ada, host.node.open(watch, "room") as bob:
        await trio.sleep(1)
        await host.node.call(say, "room", "second")
        with trio.fail_after(1):
            for reader in ada, bob:
                assert [await anext(reader), await anext(reader)] == ["first", "second"]


# ------------------------------------------------------------------------------------------------ the log without a key


def log_with(state):
    """Return the log of a key whose last commit has stored ``state``."""
    found = SimpleNamespace(state=state, reminders=(), is_deleted=not state)
    return WriteLog(SimpleNamespace(sequence=1), found, state, WITHOUT_PROGRAM)


@pytest.mark.parametrize("unsaved", [b"1", b"9"])
def test_an_undo_stops_at_the_change_of_another_handler(unsaved):
    log = log_with(b"5")
    log.write_once("first call", b"5", (b"6", ()))
    log.write_once("second call", unsaved, (b"7", ()))
    log.begin_commit()
    assert log.refuse(lambda: b"7").calls == ("second call",)
    assert log.last == unsaved


def test_a_change_of_reminders_brings_no_deleted_key_back():
    log = log_with(b"")
    log.begin_with(b"a first state")
    assert log.write_reminders()
    assert log.begin_commit() == (b"", False)


def test_a_key_without_a_state_hands_off_only_its_starts():
    log = log_with(b"")
    assert log.take_final(lambda: b"a working state") is None
    log.stage(START)
    assert (log.take_final(lambda: b"a working state"), log.reminders) == (b"", (START,))


@pytest.mark.parametrize("change", ["nothing", "write", "reminder", "start", "working state"])
def test_no_undo_takes_along_what_another_handler_has_changed(change):
    log = log_with(b"5")
    log.write_once("a call", b"5", (b"6", ()))
    log.begin_commit()
    if change == "write":
        log.write(b"6")
    elif change == "reminder":
        log.set_reminders(("a reminder",))
    elif change == "start":
        log.stage(START)
    refusal = log.refuse(lambda: b"7" if change == "working state" else b"6")
    assert refusal.is_undone == (change == "nothing")


@pytest.mark.parametrize("is_error", [False, True])
def test_a_found_answer_is_committed_before_it_is_repeated_and_an_error_counts_as_no_write(is_error):
    log = log_with(b"5")
    assert log.confirm_repetition(is_error=is_error)
    assert log.begin_commit() == (b"5", not is_error)


@pytest.mark.parametrize("write", ["write_reminders", "write_answers"])
def test_a_start_is_not_stored_without_the_change_that_it_belongs_to(write):
    log = log_with(b"5")
    log.stage(START)
    getattr(log, write)()
    assert (log.begin_commit()[0], log.reminders) == (b"5", ())
    log.write(b"6")
    assert (log.begin_commit()[0], log.reminders) == (b"6", (START,))


def test_a_transaction_is_not_undone_for_the_refusal_of_a_commit_that_lacks_it():
    log = log_with(b"5")
    log.write_once("first call", b"5", (b"6", ()))
    log.begin_commit()
    log.write_once("second call", b"6", (b"7", ()))
    log.acknowledge(SimpleNamespace(state=b"6", reminders=(), is_deleted=False))
    assert not log.refuse(lambda: b"7").is_undone  # the backend has refused before it has asked for the next content
    log.begin_commit()
    assert log.refuse(lambda: b"7").calls == ("second call",)
    assert log.last == b"6"


def test_a_missing_key_stores_its_starts_but_no_records():
    writes_of_records = []
    log = MissingKeyLog(SimpleNamespace(sequence=0), None, b"", WITHOUT_PROGRAM)
    log.use_records(SimpleNamespace(write=lambda **how: writes_of_records.append(how)))
    log.begin_with(encode(None))
    log.stage(START)
    log.write(encode(None))
    assert (log.begin_commit(), log.reminders, writes_of_records) == ((b"", False), (START,), [])
    log.write(encode(5))
    assert (log.begin_commit(), writes_of_records) == ((encode(5), True), [{"deletes": False}])
