"""``swimring state`` reads a database that cannot be written, and calls do not."""

import json
from contextlib import closing
from dataclasses import dataclass

import pytest
import trio

from swimring import Request, Service
from swimring.admin.inspection.state_records import ExportedKey
from swimring.storage.sqlite.storage import SqliteStorage
from tests.support.databases.fail_over import open_nodes, refusal_of, replicated  # noqa: F401 - a fixture
from tests.support.suite.tiers import all_but_first
from tests.support.system.command_runner import run  # noqa: F401 - a fixture

# ruff: noqa: F811 - the fixtures
pytestmark = pytest.mark.slow


@dataclass
class Chat:
    title: str = ""


app = Service("chats")
chats = app.own_keys(Chat, durable=True)
lines = chats.records("lines", str)
KEYS = [f"k{number}" for number in range(70)]


@app.on("post", once=True)
async def post(request: Request) -> None:
    chats.of(request).state.title = str(request.key)
    lines.of(request).append("hello")


@app.on("keep_receipt", once=True)
async def keep_receipt(request: Request, call: str) -> None:
    chats.of(request).state.title = call
    chats.of(request).open_records()[0].add_receipt(call.encode(), b"answer")


@app.on("title", idempotent=True)
async def title(request: Request) -> str:
    return chats.of(request).state.title


async def fill(storage, **settings):
    async with open_nodes(1, app, storage=storage, **settings) as (node,):
        for key in KEYS:
            await node.call(post, key)


async def check_commands(run, node, cause):
    async def state(*arguments):
        status, out, err = await trio.to_thread.run_sync(run, "state", *arguments, "--join", str(node.me.address))
        assert status == 0, err
        return out, err

    assert cause in await refusal_of(node, lambda caller: caller.call(title, "k1"))
    out, err = await state("export", "chats")
    exported = [json.loads(line) for line in out.splitlines()]
    assert sorted(one["state"]["title"] for one in exported if "state" in one) == sorted(KEYS)
    assert (out.count('"hello"'), exported[-1]) == (len(KEYS), {"exported": len(KEYS)})
    assert (err.count("may be out of date"), cause in err) == (1, True)
    out, err = await state("show", "chats", "k1")
    assert (json.loads(out)["state"], "hello" in out, "may be out of date" in err) == ({"title": "k1"}, True, True)
    assert sorted((await state("list", "chats"))[0].split()) == sorted(KEYS)


@pytest.mark.parametrize(
    ("way", "isolation"),
    all_but_first(
        pytest.mark.release, [("read-only", "read committed"), ("crash", "read committed"), ("crash", "serializable")]
    ),
)
async def test_postgresql_without_a_server_that_can_be_written(replicated, run, way, isolation):
    replicated.primary.execute("CREATE ROLE ada SUPERUSER LOGIN PASSWORD 'secret'")
    replicated.primary.execute(f"ALTER ROLE ada SET default_transaction_isolation = '{isolation}'")
    replicated.url = replicated.url.replace("postgres@", "ada:secret@")
    await fill(replicated.url)
    async with open_nodes(2, app, storage=replicated.url) as (node, _):
        await trio.to_thread.run_sync(replicated.lose_primary, way)
        await check_commands(run, node, "read-only")
        assert "read-only" in await refusal_of(node, lambda caller: anext(caller.keys(app)))
        await trio.to_thread.run_sync(replicated.standby.execute, "SELECT pg_promote()")
        assert [await node.call(title, key) for key in KEYS] == KEYS


async def test_sqlite_on_a_full_disk(tmp_path, run):
    await fill(tmp_path / "chats.sqlite")
    storage = SqliteStorage(tmp_path / "chats.sqlite", cluster="chats")
    async with open_nodes(1, app, storage=storage) as (node,):
        storage._writer.executescript(  # each change of a row needs a new page, and there is none
            """CREATE TABLE ballast (content); PRAGMA max_page_count = 1;
            CREATE TRIGGER fill AFTER UPDATE ON swimring_states BEGIN INSERT INTO ballast VALUES (zeroblob(1e6)); END"""
        )
        await check_commands(run, node, "disk is full")


@pytest.mark.parametrize("grows", ["records", "receipts"])
async def test_an_export_that_falls_back_to_a_lagging_standby_reads_the_key_again(replicated, grows):
    async def add_one(node, name):
        await (node.call(post, "k") if grows == "records" else node.call(keep_receipt, "k", name))

    async with open_nodes(1, app, storage=replicated.url) as (node,):
        warnings = []

        async def ask(message):
            answer = await node.request({"ns": "swimring", **message})
            if message["cmd"] == "read_key":
                if not warnings:
                    await trio.to_thread.run_sync(replicated.lose_primary, "crash")
                warnings.append(answer[4])
            return answer

        await add_one(node, "first")
        (written,) = replicated.primary.execute("SELECT pg_current_wal_lsn()::text")[0]
        replicated.standby.wait_until(f"SELECT pg_last_wal_replay_lsn() >= '{written}'")
        replicated.standby.execute("SELECT pg_wal_replay_pause()")
        replicated.standby.wait_until("SELECT pg_get_wal_replay_pause_state() = 'paused'")
        await add_one(node, "second")
        with closing(ExportedKey(b"k")) as exported:
            await exported.read(ask, "chats")
        if grows == "records":
            assert (exported.state_line.records.count, exported.state_line.records.last_ids) == (1, {"lines": 1})
        assert "may be out of date" in (warnings[-1] or "")
        await trio.to_thread.run_sync(replicated.standby.execute, "SELECT pg_promote()")
