"""Records are saved, handed off, undone and ended together with the state of their key."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, make_dataclass, replace
from typing import NamedTuple

import pydantic
import pytest
import trio

from swimring import (
    ConfigError,
    HandlerFailed,
    OwnershipLost,
    Record,
    Request,
    Service,
    StorageError,
    upgrade,
)
from swimring.errors import UnreadableValues
from swimring.observe import metrics
from swimring.ownership import durable_keys
from swimring.ownership.expiry import clean_up
from swimring.testing import open_sim_cluster, run_simulation
from swimring.testing.world.storage.database import SimulatedStorage
from tests.support.state.durable_chats import Chats, PlainStorage, Refused, simulate, start, stored_records

LARGE = "x" * 500_000


def ids(records):
    return [record.id for record in records]


def key_of(cluster, node):
    return next(key for number in range(99) if cluster.owner_of(key := f"k{number}", "chats") is node)


def test_records_outlast_all_nodes_and_are_read_in_pages(seed):
    async def edit(own, mine):
        assert [mine.append(text) for text in "abcd"] == [1, 2, 3, 4]
        for id_ in ("é", "z", "", -5, 10):
            mine.put(id_, "put")
        mine.delete(2)
        mine.delete("missing")
        await read(own, mine)

    async def read(own, mine):
        assert ids(await mine.page()) == [-5, 1, 3, 4, 10, "", "z", "é"]
        assert await mine.page(after=1, before=10) == [Record(3, "c"), Record(4, "d")]
        assert ids(await mine.page(before="", limit=3, reverse=True)) == [10, 4, 3]
        assert [await mine.get(id_) for id_ in (1, 2, 11, "z", "y")] == ["a", None, None, "put", None]
        assert mine.last_id == 10

    async def scenario(cluster, chats, node):
        await chats.run(node, "k", edit)
        await cluster.power_cut()
        for access in ("turn", "shared"):
            await chats.run(cluster.nodes[1].node, "k", read, access)
        assert await chats.texts(cluster.nodes[0].node, "other") == []

    simulate(scenario, nodes=2, seed=seed)


def test_a_page_is_filled_behind_deleted_and_large_records():
    async def fill(own, mine):
        for number in range(30):
            mine.append(LARGE if number % 10 == 0 else "small")

    async def read(own, mine):
        for number in range(2, 20):
            mine.delete(number)
        mine.put(25, "changed")
        assert ids(await mine.page(limit=4)) == [1, 20, 21, 22]
        page = await mine.page(before=26, limit=8, reverse=True)
        assert (ids(page), page[0].value) == ([25, 24, 23, 22, 21, 20, 1], "changed")

    async def scenario(cluster, chats, node):
        await chats.run(node, "k", fill)
        await chats.run(node, "k", read)

    simulate(scenario)


@pytest.mark.parametrize("one_at_a_time", [True, False])
def test_an_error_of_a_call_that_takes_effect_once_undoes_its_edits(one_at_a_time):
    async def fail(own, mine):
        mine.put(1, "replaced")
        await own.delete()
        mine.append("undone")
        raise Refused

    async def scenario(cluster, chats, node):
        await node.call(chats.say, "k", "a")
        with pytest.raises(Refused):
            await chats.run(node, "k", fail, "once")
        assert await node.call(chats.say, "k", "b") == 2
        assert await chats.texts(node, "k") == ["a", "b"]

    simulate(scenario, one_at_a_time=one_at_a_time)


def test_edits_are_undone_with_a_state_that_cannot_be_stored():
    async def outgrow(own, mine):
        mine.append("undone")
        own.state.filler = bytes(600_000)

    async def scenario(cluster, chats, node):
        await node.call(chats.say, "k", "a")
        with pytest.raises(Exception, match="at most 524288"):
            await chats.run(node, "k", outgrow)
        assert await chats.texts(node, "k") == ["a"]

    simulate(scenario)


def test_an_edit_alone_is_not_kept_and_is_saved_when_its_handler_ends_or_its_key_moves():
    async def append(own, mine):
        assert own.kept
        mine.append("a")
        assert not own.kept

    async def hang(own, mine):
        mine.append("b")
        await trio.sleep_forever()

    async def scenario(cluster, chats, node):
        await chats.run(node, "k", append)
        await cluster.power_cut()
        owner = cluster.owner_of("k", "chats")
        with trio.move_on_after(1):
            await chats.run(owner.node, "k", hang)
        await owner.drain()
        assert await chats.texts(cluster.running[0].node, "k") == ["a", "b"]

    simulate(scenario, nodes=2)


def test_the_count_of_an_attempt_takes_no_pending_edit_along():
    async def hang(own, mine):
        await own.remind("job", after=2)
        own.state.count += 1
        mine.append("pending")
        await trio.sleep_forever()

    async def job(own, mine):
        began.set()
        await trio.sleep_forever()

    async def scenario(cluster, chats, node):
        chats.scripts["job"] = job
        with trio.move_on_after(1):
            await chats.run(node, "k", hang)
        await began.wait()
        assert stored_records(cluster) == 0

    began = trio.Event()
    simulate(scenario)


def test_a_shared_handler_sees_no_record_before_its_state():
    async def scenario(cluster, chats, node):
        await node.call(chats.say, "k", "a")
        save = SimulatedStorage.save

        async def answer_late(storage, saves):
            saved = await save(storage, saves)
            await trio.sleep(2)
            return saved

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(SimulatedStorage, "save", answer_late)
            with trio.move_on_after(1):
                await node.call(chats.say_plainly, "k", "b")
            assert stored_records(cluster) == 2
            assert await node.call(chats.peek, "k") == (1, [Record(1, "a")])
            await trio.sleep(2)  # the answer of the save finishes the abandoned commit, with state and record
            assert await node.call(chats.peek, "k") == (2, [Record(1, "a"), Record(2, "b")])

    simulate(scenario)


def test_a_read_fails_if_another_owner_has_changed_the_records_since_the_call_began():
    seen = []

    async def read_late(own, mine):
        await own.checkpoint()  # so the call needs no further statement for its answer
        await changed.wait()
        seen.append(await mine.get(1))

    async def replace(own, mine):
        mine.put(1, "of the next owner")

    async def scenario(cluster, chats, node):
        old, new = cluster.nodes[:2]
        key = key_of(cluster, old)
        await node.call(chats.say, key, "a")

        async def call():
            with pytest.raises(OwnershipLost):
                await chats.run(old.node, key, read_late)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            await trio.sleep(0.1)
            with cluster.isolate(old):
                await trio.sleep(20)
                await chats.run(new.node, key, replace)
                changed.set()
                await trio.sleep(1)
        assert seen == []

    changed = trio.Event()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(durable_keys, "CHECK_INTERVAL", 100.0)
        simulate(scenario, nodes=3)


def test_an_idempotent_call_is_repeated_when_its_read_fails(monkeypatch):
    read, failures = SimulatedStorage.read_records, [StorageError("simulated", "the connection was lost")]

    async def fail_once(*arguments):
        if failures:
            raise failures.pop()
        return await read(*arguments)

    async def scenario(cluster, chats, node):
        await node.call(chats.say, "k", "a")
        monkeypatch.setattr(SimulatedStorage, "read_records", fail_once)
        assert (await chats.texts(node, "k"), failures) == (["a"], [])

    simulate(scenario)


# ----------------------------------------------------------------------------------------------------------- following


def test_a_follower_gets_each_append_without_a_statement_and_ends_with_the_key():
    async def scenario(cluster, chats, node):
        for text in "abc":
            await node.call(chats.say, "k", text)
        async with node.open(chats.watch, "k", 1) as records:
            assert [await anext(records) for _ in range(2)] == [Record(2, "b"), Record(3, "c")]
            async with trio.open_nursery() as nursery:
                for _ in range(300):
                    nursery.start_soon(node.call, chats.say, "k", "more")
            assert [(await anext(records)).id for _ in range(300)] == [*range(4, 304)]
            await node.call(chats.delete, "k")
            assert [record async for record in records] == []
        assert node.ownership_statistics().storage.statements["records"].batches == 1

    simulate(scenario)


def test_a_slow_follower_reads_what_it_has_missed_from_the_storage():
    async def follow_slowly(own, mine):
        found = []
        async for record in mine.follow():
            found.append(record.id)
            await trio.sleep(10)
            if len(found) == 20:
                return found
        return None

    async def scenario(cluster, chats, node):
        async def say():
            await trio.sleep(1)
            for _ in range(20):
                await node.call(chats.say, "k", "x" * 100_000)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(say)
            assert await chats.run(node, "k", follow_slowly) == [*range(1, 21)]

    simulate(scenario)


# -------------------------------------------------------------------------------------------------- the end of a life


def test_a_deletion_ends_all_records_at_once_and_queues_them_for_the_sweep():
    async def fill(own, mine):
        for _ in range(2_500):
            mine.append("old")

    async def delete_and_go_on(own, mine):
        await own.delete()
        assert (await mine.page(), mine.append("never saved")) == ([], 1)

    async def scenario(cluster, chats, node):
        await trio.sleep(70)  # behind the passes of the start, which would find the life, too
        await chats.run(node, "k", fill)
        with pytest.raises(HandlerFailed, match=r"written after own\.delete\(\), and is not saved"):
            await chats.run(node, "k", delete_and_go_on)
        assert await node.call(chats.say, "k", "new") == 1
        assert await chats.texts(node, "k") == ["new"]
        await trio.sleep(61)
        assert stored_records(cluster) == 1
        assert node.ownership_statistics().storage.index_passes == 2

    simulate(scenario)


@pytest.mark.parametrize("then", ["append", "shared read", "move"])
@pytest.mark.parametrize("one_at_a_time", [True, False])
@pytest.mark.parametrize("access", ["turn", "once"])
def test_a_deletion_whose_caller_has_left_does_not_leave_the_state_without_its_records(access, one_at_a_time, then):
    async def scenario(cluster, chats, node):
        await node.call(chats.say, "k", "a")
        save = SimulatedStorage.save

        async def answer_late(storage, saves):
            saved = await save(storage, saves)
            await trio.sleep(2)
            return saved

        with pytest.MonkeyPatch.context() as patch, trio.move_on_after(1):
            patch.setattr(SimulatedStorage, "save", answer_late)
            await chats.run(node, "k", lambda own, _: own.delete(), access)
        await trio.sleep(0.1)
        if then == "append":
            await node.call(chats.say, "k", "b")
        elif then == "move":
            await cluster.nodes[0].drain()
            node = await cluster.nodes[0].restart()
        for _ in range(7):  # until the sweep
            await trio.sleep(10)
            count, records = await node.call(chats.peek, "k")
            assert count == len(records)

    simulate(scenario, one_at_a_time=one_at_a_time)


@pytest.mark.parametrize("is_opened", [True, False], ids=["opened again", "purged"])
def test_the_records_of_an_expired_key_end_with_it(is_opened, monkeypatch):
    monkeypatch.setattr(clean_up, "PURGE_DELAY", 10.0)
    monkeypatch.setattr("swimring.ownership.durable.expiry_watermarks.RECEIPT_LASTS", 10.0)
    monkeypatch.setattr(clean_up, "PURGE_INTERVAL", 200.0)

    async def scenario(cluster, chats, node):
        await trio.sleep(70)
        await node.call(chats.say, "k", "old")
        await trio.sleep(40)
        if is_opened:
            assert await node.call(chats.say, "k", "new") == 1
            assert await chats.texts(node, "k") == ["new"]
        await trio.sleep(15 if is_opened else 140)
        assert stored_records(cluster) == is_opened
        assert any(cluster.database.tables.entries.values()) == is_opened

    simulate(scenario, forget_after=20)


def test_the_metrics_count_the_records_that_were_edited_and_those_that_were_swept():
    async def scenario(cluster, chats, node):
        def counted():
            families = metrics._storage(node.ownership_statistics().storage)
            values = {sample.name: sample.value for family in families for sample in family.samples}
            return values["swimring_record_edits_total"], values["swimring_swept_records_total"]

        for text in "abc":
            await node.call(chats.say, "k", text)
        assert counted() == (3, 0)
        await node.call(chats.delete, "k")
        await trio.sleep(70)
        assert (counted(), stored_records(cluster)) == ((4, 4), 0)  # the fourth is the head, which ends the life

    simulate(scenario)


def test_a_life_that_a_node_without_records_has_ended_is_found_by_a_pass_and_no_other():
    async def main():
        new, old = Chats(find_by=()), Chats(records=False, find_by=())
        async with open_sim_cluster() as cluster:
            (first,) = await start(cluster, new)
            for key in [f"k{number}" for number in range(10)]:
                await first.node.call(new.say, key, key)
            await trio.sleep(70)
            (second,) = await start(cluster, old, storage=PlainStorage(cluster.database.connect("n2")))
            deleted, saved, *_ = (f"k{n}" for n in range(10) if cluster.owner_of(f"k{n}", "chats") is second)
            await second.node.call(old.delete, deleted)
            await second.node.call(old.name, saved, "ada")
            await trio.sleep(70)
            assert stored_records(cluster) == 10
            await second.drain()
            await trio.sleep(70)
            assert stored_records(cluster) == 9
            assert [await new.texts(first.node, key) for key in (deleted, saved)] == [[], [saved]]

    run_simulation(main, seed=0)


@pytest.mark.slow
def test_idle_nodes_send_no_statement_that_grows_with_the_records():
    async def scenario(cluster, chats, node):
        await node.call(chats.say, "k", "a")
        await trio.sleep(70)
        before = node.ownership_statistics().storage.statements
        await trio.sleep(4_000)
        after = node.ownership_statistics().storage.statements
        assert after["pass"] == before["pass"]
        assert after["sweep"].batches - before["sweep"].batches < 70
        assert await chats.texts(node, "k") == ["a"]

    simulate(scenario, skip_time=False)


# ------------------------------------------------------------------------------------------------------------ the mark


def test_the_mark_is_no_reminder_for_the_program_or_its_operator():
    async def remind(own, mine):
        with pytest.raises(ConfigError, match="reserved"):
            await own.remind("swimring.records", after=1)
        await own.forget_reminder("swimring.records")

    async def scenario(cluster, chats, node):
        await node.call(chats.say, "k", "a")
        await cluster.power_cut()
        node = cluster.nodes[0].node
        await chats.run(node, "k", remind)
        statistics = node.ownership_statistics()
        assert (statistics.reminded_keys, statistics.parked_reminders) == (0, 0)
        assert await chats.texts(node, "k") == ["a"]

    simulate(scenario)


@pytest.mark.slow
def test_a_key_with_records_has_capacity_for_999_reminders():
    async def remind(own, mine):
        mine.append("a")
        for number in range(999):
            await own.remind("job", id=number, after=1e6)
        with pytest.raises(ConfigError, match="at most 999"):
            await own.remind("job", after=1e6)

    async def scenario(cluster, chats, node):
        await chats.run(node, "k", remind, "once")
        await cluster.power_cut()
        assert await chats.texts(cluster.nodes[0].node, "k") == ["a"]

    simulate(scenario)


def test_receipts_outlast_their_key_and_end_by_their_time(monkeypatch):
    monkeypatch.setattr("swimring.ownership.leases.open_records.RECEIPT_LASTS", 500.0)

    async def add(own, mine):
        stored, _ = own.open_records()
        stored.add_receipt(b"call", b"answer")
        assert await stored.read_receipts(frozenset([b"call"])) == {b"call": b"answer"}
        await own.delete()

    async def read(own, mine):
        return (await own.open_records()[0].read_receipts(frozenset([b"call"]))).get(b"call")

    async def scenario(cluster, chats, node):
        await chats.run(node, "k", add)
        await cluster.power_cut()
        await trio.sleep(400)
        assert await chats.run(cluster.nodes[0].node, "k", read) == b"answer"
        await trio.sleep(170)
        assert await chats.run(cluster.nodes[0].node, "k", read) is None

    simulate(scenario)


# -------------------------------------------------------------------------------------------------- versions of classes


@dataclass
class Newer:
    text: str
    stars: int = 0


class OlderModel(pydantic.BaseModel):
    text: str


class NewerTuple(NamedTuple):
    text: str
    stars: int = 0


class OlderTuple(NamedTuple):
    text: str


async def with_program(cluster, kind, script):
    chats = Chats(kind=kind)
    (one,) = await start(cluster, chats)
    await chats.run(one.node, "k", script)
    await one.drain()


@pytest.mark.parametrize(
    ("newer", "older"),
    [
        (Newer, make_dataclass("Older", [("text", str)])),
        (Newer, make_dataclass("Older", [("text", str)], slots=True)),
        (Newer, OlderModel),
        (NewerTuple, OlderTuple),
    ],
    ids=["dataclass", "slots", "model", "tuple"],
)
def test_unknown_fields_stay_with_the_object_that_was_read_and_not_with_a_new_one(newer, older):
    async def write(own, mine):
        mine.put(1, newer("a", 5))
        mine.put(2, newer("b", 5))

    async def rewrite(own, mine):
        first, _ = await mine.page()
        mine.put(1, first.value)
        mine.put(2, older(text="c"))

    async def check(own, mine):
        assert [record.value for record in await mine.page()] == [newer("a", 5), newer("c", 0)]

    async def main():
        async with open_sim_cluster() as cluster:
            for kind, script in ((newer, write), (older, rewrite), (newer, check)):
                await with_program(cluster, kind, script)

    run_simulation(main, seed=0)


def test_a_stored_record_passes_the_upgrades_of_its_class():
    @upgrade(2, lambda old: {"text": old["text"], "stars": old["stars"] * 2})
    @dataclass
    class OutOfTen:
        text: str
        stars: int = 0

    async def write(own, mine):
        mine.append(Newer("a", 4))

    async def rewrite(own, mine):
        mine.put(1, await mine.get(1))
        assert await mine.get(1) == OutOfTen("a", 8)

    async def main():
        async with open_sim_cluster() as cluster:
            await with_program(cluster, Newer, write)
            await with_program(cluster, OutOfTen, rewrite)

    run_simulation(main, seed=0)


# ------------------------------------------------------------------------------------------------------------ bad input


def test_records_need_durable_keys_and_a_new_name():
    with pytest.raises(ConfigError, match="add durable=True"):
        Service("s").own_keys(int, replicas=0).records("log", str)
    keys = Service("s").own_keys(int, durable=True)
    keys.records("log", str)
    for name in ("log", "", "a b"):
        with pytest.raises(ConfigError, match="records of s"):
            keys.records(name, str)


async def append_9_mb(mine):
    for _ in range(18):
        mine.append(LARGE)


async def now(function, *arguments):
    function(*arguments)


MISTAKES = {
    "an int of 64 bits": lambda mine: now(mine.put, 2**63, "a"),
    "1024 bytes of UTF-8": lambda mine: now(mine.put, "é" * 513, "a"),
    "found True": lambda mine: mine.get(True),
    "from 1 to 1000": lambda mine: mine.page(limit=1_001),
    "a record of 600005 bytes": lambda mine: now(mine.append, "x" * 600_000),
    "records messages of chats": lambda mine: now(mine.append, 5),
    "make a checkpoint in between": append_9_mb,
}


@pytest.mark.parametrize("message", MISTAKES)
def test_a_mistake_is_refused_and_loses_nothing(message):
    async def scenario(cluster, chats, node):
        await node.call(chats.say, "k", "a")
        with pytest.raises(HandlerFailed, match=message):
            await chats.run(node, "k", lambda own, mine: MISTAKES[message](mine), "once")
        assert await chats.texts(node, "k") == ["a"]

    simulate(scenario)


def test_a_shared_handler_cannot_edit():
    async def scenario(cluster, chats, node):
        with pytest.raises(HandlerFailed, match="shared=True cannot edit"):
            await chats.run(node, "k", lambda own, mine: now(mine.append, "a"), "shared")

    simulate(scenario)


def test_pipelined_calls_wait_while_many_records_are_unsaved():
    async def scenario(cluster, chats, node):
        with cluster.slow_storage(0.5, 0.5):
            async with trio.open_nursery() as nursery:
                for _ in range(40):
                    nursery.start_soon(chats.run, node, "k", lambda own, mine: now(mine.append, LARGE), "pure")
        assert stored_records(cluster) == 40

    simulate(scenario)


def test_edits_beyond_8_mib_that_wait_for_the_storage_are_refused():
    async def write(own, mine):
        for _ in range(3):
            for _ in range(8):
                mine.append(LARGE)
            with trio.move_on_after(0.01):
                await own.checkpoint()

    async def scenario(cluster, chats, node):
        with cluster.slow_storage(0.5, 0.5), pytest.raises(Exception, match="too many records") as refused:
            await chats.run(node, "k", write)
        assert type(refused.value).__name__ == "Overloaded"

    simulate(scenario)


def test_records_are_refused_while_a_member_keeps_the_keys_in_memory():
    async def main():
        old, new = Chats(durable=False, records=False, find_by=(), replicas=1), Chats(replicas=1)
        async with open_sim_cluster() as cluster:
            (first,), (second,) = await start(cluster, old), await start(cluster, new)
            key = key_of(cluster, second)
            with pytest.raises(HandlerFailed, match="a member keeps these keys in memory"):
                await second.node.call(new.say, key, "a")
            await first.drain()
            await cluster.settled()
            assert await second.node.call(new.say, key, "a") == 1

    run_simulation(main, seed=0)


@pytest.mark.parametrize("declared", [{"find_by": ()}, {"records": False}])
def test_a_program_with_records_or_indexes_does_not_start_on_a_plain_storage(declared):
    async def main():
        async with open_sim_cluster() as cluster:
            await start(cluster, Chats(**declared), storage=PlainStorage(cluster.database.connect("n1")))

    with pytest.RaisesGroup(pytest.RaisesExc(ConfigError, match="RecordStorage"), flatten_subgroups=True):
        run_simulation(main, seed=0)


async def test_a_unit_test_of_a_handler_has_records_in_memory():
    chats = Chats()
    request = Request(node=None, key="k", own=chats.keys.opened(chats.keys.make("k")))
    assert [await chats.say(request, text) for text in "ab"] == [1, 2]
    assert await chats.read(request) == (2, [Record(1, "a"), Record(2, "b")])
    assert [record async for record in chats.watch(request, 1)] == [Record(2, "b")]


@pytest.mark.parametrize("ignores_only", [False, True], ids=["swimring's storage", "a storage that reads the range"])
def test_many_records_are_read_by_their_ids_with_one_statement(ignores_only, monkeypatch):
    async def fill(own, records):
        for number in range(1, 2_001):
            records.put(f"event{number}" if number % 2 else number, str(number))

    async def look_up(own, records):
        records.put("unsaved", "new")
        records.put("not asked for", "new")
        records.delete(4)
        assert await records.get_many([]) == {}
        with pytest.raises(ConfigError, match="at most 1000"):
            await records.get_many(range(1_001))
        return [*(await records.get_many(["unsaved", "event1999", *range(998), 2])).items()]

    async def scenario(cluster, chats, node):
        await chats.run(node, "k", fill)
        await trio.sleep(100)
        found = await chats.run(node, "k", look_up)
        stored = [[number, str(number)] for number in range(2, 998, 2) if number != 4]
        assert [*map(list, found)] == [*stored, ["event1999", "1999"], ["unsaved", "new"]]
        assert ignores_only or node.ownership_statistics().storage.statements["records"].batches == 1

    if ignores_only:
        read = SimulatedStorage.read_records
        monkeypatch.setattr(
            SimulatedStorage, "read_records", lambda *start: read(*start[:3], replace(start[3], only=None))
        )
    simulate(scenario)


def test_an_unreadable_record_is_named_and_pages_and_followers_go_on_behind_it():
    async def read(own, records):
        with pytest.raises(UnreadableValues, match="in messages of key 'k', record 2 cannot be read") as caught:
            await records.page(limit=3)
        assert (caught.value.readable, [*caught.value.reasons]) == ({1: "a", 3: "c"}, [2])
        assert await records.page(after=caught.value.after) == [Record(4, "d")]
        following = records.follow(1)
        with pytest.raises(UnreadableValues, match="record 2"):
            await anext(following)
        return (await anext(following)).value

    async def scenario(cluster, chats, node):
        for text in "abcd":
            await node.call(chats.say, "k", text)
        await trio.sleep(100)
        cluster.database._connection.execute("UPDATE swimring_records SET value = x'07' WHERE value = x'6162'")
        assert await chats.run(node, "k", read, "shared") == "c"

    simulate(scenario)


async def test_the_follower_of_a_key_without_records_ends_with_its_deletion(cluster):
    app = Service("chats")
    chats = app.own_keys(str, durable=True)
    messages = chats.records("messages", str)

    @app.on("begin", once=True)
    async def begin(request: Request) -> None:
        chats.of(request).state = "ada"

    @app.on("end", once=True)
    async def end(request: Request) -> None:
        await chats.of(request).delete()

    @app.on("watch", idempotent=True, shared=True)
    async def watch(request: Request) -> AsyncIterator[Record[str]]:
        async for record in messages.of(request).follow():
            yield record

    [machine] = await cluster.start(1, app)
    await machine.node.call(begin, "tea")
    with trio.fail_after(10):
        async with machine.node.follow(watch, "tea") as records:
            await trio.sleep(1)
            await machine.node.call(end, "tea")
            assert [record async for record in records] == []
