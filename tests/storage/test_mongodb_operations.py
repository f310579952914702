"""What an operator does on two shards of MongoDB: commands at size, backups, and reads while a shard is in trouble."""

import json
import sys
from collections import Counter
from contextlib import ExitStack, suppress

import pytest
import trio

from swimring import CallError, StorageError
from swimring.identity import Fence
from swimring.storage import PAGE_ROWS, Due, Save, database_copy, open_storage
from swimring.storage.builtin import DUE_WITHIN
from swimring.storage.mongodb import scans, tables
from swimring.storage.sql import WINDOW
from tests.support.databases import tallies
from tests.support.databases.at_size import Postgres, Shards, Sqlite, measure
from tests.support.databases.fail_over import open_nodes
from tests.support.databases.mongo_servers import ON_MONGODB, wait_for
from tests.support.state.durable_chats import Chats
from tests.support.suite.hanging import HANGS
from tests.support.system.command_runner import run

__all__ = ["run"]

pytestmark = ON_MONGODB

KEYS = [str(number) for number in range(12)]


@pytest.fixture
def state(run, monkeypatch):
    monkeypatch.setattr(database_copy, "QUIET_FOR", 0.0)
    return lambda *arguments: trio.to_thread.run_sync(run, "state", *map(str, arguments))


@pytest.fixture
def url(mongodb):
    """An empty database. The tests share it, since creating one on shards is slow."""
    mongodb.client().shop.swimring_states.delete_many({})
    return mongodb.url()


def saves(keys, **fields):
    usual = {"fence": Fence(5, "n1"), "sequence": 1, "content": b"x", "may_insert": True}
    return [Save(key=("chats", str(key).encode()), **usual | fields) for key in keys]


# ------------------------------------------------------------------------------------------------------------ at size

WINDOW_ON_SHARDS = 2 * PAGE_ROWS
"""Queries of MongoDB name their indexes, so their plans do not depend on the number of keys, as those of SQL do."""
MOST = {
    # The round trips with SQL, those on shards, and the rows that are examined for each result.
    "start": (36, 40, 100),  # with the first scan for due rows, and the notes of names, rolls and fields
    "backfill": (100, 130, 15),
    "call": (4, 9, 12),
    "page": (1, 10, 1.5),
    "find": (1, 9, 4),
    "due": (4, 4, 1.5),
    "list": (12, 35, 1.5),
    "export": (800, 850, 3),
    "purge": (12, 40, 100),
    "copy from": (120, 30, 5),
    "copy into": (160, 180, 1),
    "import": (3_000, 4_200, 5),
}


@pytest.fixture(params=["mongodb", *(pytest.param(kind, marks=pytest.mark.release) for kind in ("postgres", "sqlite"))])
def database(request, tmp_path):
    if request.param == "sqlite":
        return Sqlite(tmp_path)
    return {"mongodb": Shards, "postgres": Postgres}[request.param](request.getfixturevalue(request.param))


async def test_each_operation_costs_what_it_returns_just_above_one_window(database, tmp_path, monkeypatch):
    monkeypatch.setattr(scans, "WINDOW", WINDOW_ON_SHARDS)
    window = WINDOW_ON_SHARDS if isinstance(database, Shards) else WINDOW
    costs = {}
    await measure(database, window + 100, tmp_path, costs.__setitem__)
    print(costs)  # noqa: T201 - pytest shows it after a failure
    for name, (with_sql, on_shards, for_each_result) in MOST.items():
        assert costs[name].round_trips <= (on_shards if isinstance(database, Shards) else with_sql), name
        assert (costs[name].examined or 0) <= for_each_result * costs[name].results, name


async def test_long_commands_show_their_progress_in_a_terminal(url, state, tmp_path, monkeypatch):
    async with open_storage(url, cluster="chats") as storage:
        await storage.save(saves(range(150)))
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    assert "100 states" in (await state("copy", url, tmp_path / "copy.sqlite"))[2]
    async with open_nodes(1, Chats(find_by=()).service, storage=url) as (node,):
        _, out, err = await state("list", "chats", "--join", node.me.address)
        assert (len(out.splitlines()), "128 keys" in err) == (150, True)
        assert "page 1 of chats" in (await state("due", "--join", node.me.address))[2]


# ------------------------------------------------------------------------------------------------------------ backups


async def test_ten_backups_under_load_restore_with_no_torn_key(mongodb, url, state, tmp_path, monkeypatch):
    monkeypatch.setattr(tables, "_BATCH", 1)  # so that each cursor has several batches
    acknowledged = Counter()
    backups = {}
    warnings = ""

    async def add(key):
        acknowledged[key] = await node.call(tallies.add, key)

    async def keep_adding(key):
        while True:
            await add(key)

    async with open_nodes(1, tallies.app, storage=url) as (node,), trio.open_nursery() as load:
        await node.at_once(len(KEYS)).for_each(KEYS, add)
        for key in KEYS:
            load.start_soon(keep_adding, key)
        for number in range(10):
            file = tmp_path / f"{number}.sqlite"
            backups[file] = acknowledged.copy()
            status, _, err = await state("copy", url, file)
            assert status == 0, err
            warnings += err
        load.cancel_scope.cancel()
    assert "a backup as of its start" in warnings

    for file, at_its_start in backups.items():
        mongodb.client().restored.swimring_states.delete_many({})
        assert (await state("copy", file, mongodb.url("restored")))[0] == 0
        async with open_nodes(1, tallies.app, storage=mongodb.url("restored")) as (node,):
            for key in KEYS:
                assert (
                    await node.call(tallies.read_records, key)
                    == await node.call(tallies.read, key)
                    >= at_its_start[key]
                )


@pytest.fixture
def short_snapshots(mongodb):
    """A function that returns when the shards have dropped all snapshots so far."""

    def set_window(seconds):
        for shard in "a0", "b0":
            mongodb.command(shard, "setParameter", minSnapshotHistoryWindowInSeconds=seconds)

    def drop_snapshots():
        set_window(0)
        for shard in "a0", "b0":
            for _ in range(3):  # each commit moves the oldest snapshot up to the one before
                mongodb.command(shard, "appendOplogNote", data={"test": 1}, writeConcern={"w": "majority"})

    yield drop_snapshots
    set_window(300)


@pytest.mark.parametrize("is_written", [False, True])
async def test_a_copy_may_outlast_its_snapshot_only_without_writes(
    mongodb, url, state, short_snapshots, tmp_path, monkeypatch, is_written
):
    def read_slowly(source, table, read=tables.MongoTables.read):
        for number, batch in enumerate(read(source, table)):
            if number == 0:
                short_snapshots()
                mongodb.client().shop.swimring_states.update_many({}, {"$inc": {"sequence": int(is_written)}})
            yield batch
        assert not source.allows_writes, "the snapshot has lasted"

    async with open_storage(url, cluster="c") as storage:
        await storage.save(saves(range(60)))
    monkeypatch.setattr(tables, "_BATCH", 1)
    monkeypatch.setattr(tables.MongoTables, "read", read_slowly)
    status, out, err = await state("copy", url, file := tmp_path / "copy.sqlite")
    if is_written:
        assert (status, "minSnapshotHistoryWindowInSeconds" in err) == (2, True), err
        assert not file.exists()
    else:
        assert (status, out, "warning" in err) == (0, "60 states, 0 records copied\n", False), err


@pytest.mark.parametrize(
    ("command", "how"),
    [("getMore", {"errorCode": 43}), ("getMore", {"closeConnection": True}), ("aggregate", {"errorCode": 91})],
)
async def test_a_backup_outlasts_a_short_outage_and_leaves_no_file_after_a_long_one(
    mongodb, url, state, tmp_path, monkeypatch, command, how
):
    async with open_storage(url, cluster="c") as storage:
        await storage.save(saves(range(30)))
    monkeypatch.setattr(tables, "_BATCH", 1)
    failure = {"failCommands": [command], **how}
    mongodb.command("router", "configureFailPoint", "failCommand", mode={"times": 2}, data=failure)
    assert (await state("copy", url, tmp_path / "short.sqlite"))[:2] == (0, "30 states, 0 records copied\n")
    monkeypatch.setattr(tables, "RESUME_WITHIN", 0.0)
    with mongodb.failing("router", command, **how):
        status, _, err = await state("copy", url, tmp_path / "long.sqlite")
    assert (status, "minSnapshot" in err, (tmp_path / "long.sqlite").exists()) == (1, False, False)


# ------------------------------------------------------------------------------------------------- a shard in trouble


def delayed(mongodb, shard, seconds):
    how = {"blockConnection": True, "blockTimeMS": int(1_000 * seconds), "failInternalCommands": True}
    return mongodb.failing(shard, "find", namespace="shop.swimring_states", **how)


async def wait_until_a_scan_finds(storage, batch):
    found = None
    with trio.fail_after(HANGS):
        while found != {save.key for save in batch}:
            with suppress(StorageError):
                found = {row.key for row in (await storage.scan("chats", Due(within=0, in_any_order=True))).rows}


@pytest.mark.parametrize("slow", ["b", "ab"])
async def test_the_due_rows_of_a_slow_shard_are_found(mongodb, url, slow):
    async with open_storage(url, cluster="c") as storage:
        await storage.save(batch := saves(KEYS, due_in=-1))
        with ExitStack() as stack:
            for shard in slow:
                stack.enter_context(delayed(mongodb, f"{shard}0", 1.2))
            await wait_until_a_scan_finds(storage, batch)


async def test_a_shard_that_hangs_gets_no_longer_scan_even_if_it_was_slow_before(mongodb, url):
    async with open_storage(url, cluster="c") as storage:
        await storage.save(batch := saves(KEYS, due_in=-1))
        assert storage._connection.due_within == DUE_WITHIN
        storage._connection.note_slow_shard()
        with mongodb.paused("b0"):
            await wait_until_a_scan_finds(storage, [save for save in batch if storage.shard_of(save.key) == "a"])
            await trio.to_thread.run_sync(wait_for, lambda: "the shard b" in storage.partial_failure())
            assert storage._connection.due_within == DUE_WITHIN


async def fail_to_write(node, chats, key):
    with pytest.raises((CallError, TimeoutError, trio.TooSlowError)):
        await node.within(6).call(chats.say, key, "lost")


async def test_keys_are_listed_and_exported_while_the_shards_take_no_writes(mongodb, url, state):
    chats = Chats()
    async with open_nodes(1, chats.service, storage=url) as (node,):
        for key in KEYS:
            await node.call(chats.say, key, "hello")
        commands = [(verb, "chats", "--join", node.me.address, "--within", HANGS) for verb in ("list", "export")]
        healthy = [(await state(*command))[1] for command in commands]
        with ExitStack() as stack:
            for shard in "a0", "b0":
                mongodb.command(shard, "fsync", lock=True)
                stack.callback(mongodb.command, shard, "fsyncUnlock")
            for command, expected in zip(commands, healthy, strict=True):
                status, out, err = await state(*command)
                assert (status, out.splitlines()[1:]) == (0, expected.splitlines()[1:]), err
                assert "may be out of date" in err


async def test_a_key_is_shown_while_another_shard_is_down(mongodb, url, state):
    async with open_storage(url, cluster="chats") as storage:
        healthy, missing, *_, lost = sorted(KEYS, key=lambda key: storage.shard_of(("chats", key.encode())))
    chats = Chats()
    async with open_nodes(1, chats.service, storage=url) as (node,):
        await node.call(chats.say, healthy, "hello")
        with mongodb.paused("b0"):
            await fail_to_write(node, chats, lost)
            _, out, _ = await state("show", "chats", healthy, "--join", node.me.address)
            assert json.loads(out)["records"]["messages"]["last"] == [{"id": 1, "value": "hello"}]
            assert "has no state" in (await state("show", "chats", missing, "--join", node.me.address))[2]


async def test_a_copy_into_a_used_database_says_that_running_nodes_need_a_restart(mongodb, tmp_path, monkeypatch):
    monkeypatch.setattr(database_copy, "QUIET_FOR", 0.0)
    source, url, warnings = str(tmp_path / "empty.sqlite"), mongodb.url("copied_twice"), []
    async with open_storage(source, cluster="c"):
        pass
    await database_copy.copy_database(source, url, warn=warnings.append)
    assert warnings == []
    await database_copy.copy_database(source, url, warn=warnings.append)
    assert ["restart" in warning for warning in warnings] == [True]
