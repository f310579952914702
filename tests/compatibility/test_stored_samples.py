"""What each release has stored opens whole, in each database and as an export. samples/README.md has the files."""

import json
import tarfile
from contextlib import asynccontextmanager
from datetime import datetime
from decimal import Decimal
from pathlib import Path

import pytest
import trio
from bson import json_util

from swimring import ConfigError, __version__, open_node
from swimring.access.access_file import read_access_file
from swimring.storage.database_copy import copy_database
from tests.support.databases.mongo_servers import ON_MONGODB
from tests.support.releases import stored_shop as shop
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import swimring

SAMPLES = Path(__file__).with_name("samples")
RELEASES = sorted(int(path.name.split(".")[1]) for path in SAMPLES.glob("0.*.tar.xz"))
SETTINGS = {"cluster": "shop", "listen": "127.0.0.1:0", "join": ["127.0.0.1:1"]}


def each_release(since):
    return pytest.mark.parametrize("minor", [minor for minor in RELEASES if minor >= since], ids="0.{}".format)


@pytest.fixture
def sample(minor, tmp_path):
    """The folder with the files that release ``0.minor`` has written."""
    with tarfile.open(SAMPLES / f"0.{minor}.tar.xz") as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            (tmp_path / member.name).parent.mkdir(exist_ok=True)
            (tmp_path / member.name).write_bytes(archive.extractfile(member).read())
    return tmp_path


@asynccontextmanager
async def open_shop(storage, *, paused=False):
    with trio.fail_after(HANGS):
        async with open_node(*shop.services, storage=str(storage), paused=paused, **SETTINGS) as node:
            yield node


async def run_command(node, *arguments):
    status, out, err = await swimring("state", *arguments, "--cluster", "shop", "--join", str(node.me.address))
    assert status == 0, err
    return out


async def wait_done(node, key):
    """Return what the reminders of an account have done, as soon as they have done something."""
    async with node.open(shop.watch, key) as accounts:
        async for account in accounts:
            if account.done:
                return account.done
    raise AssertionError


async def check_values(node, minor):
    expected = shop.Values(**shop.values_of(minor))
    assert (found := await node.call(shop.get_values, "all")) == expected
    if minor >= 4:
        assert found.local_time.tzinfo is shop.NINE.tzinfo

    expected.text = "edited"
    assert (found := await node.call(shop.get_values, "saved by an older class")) == expected
    if minor >= 15:
        assert found.local_time.tzinfo is shop.NINE.tzinfo


async def check_keys(node, minor):
    assert sorted([key async for key in node.keys(shop.bank)]) == ["ada", "bob", "parked", "payee"]
    # 0.4 has left bob out of all indexes for his balance, and no search waits for the pass that mends this.
    while minor == 4 and await node.count(shop.accounts, {"city": "Oslo"}) < 2:  # noqa: ASYNC110 - it has no event
        await trio.sleep(0.1)
    found = await node.find(shop.accounts, {"city": "Oslo"})
    assert {key: account.balance for key, account in found.states.items()} == {"ada": 1.5, "bob": float("inf")}
    assert await node.call(shop.notes, "ada") == ([(1, "opened"), (2, "called")] if minor >= 4 else [])
    assert await node.call(shop.notes, "gone") == []
    assert [await node.call(shop.add_visit, key) for key in ("guest", "member")] == [2, 2]


async def check_reminders(node, *, has_saved_answers):
    [call_id] = await wait_done(node, "ada")
    assert (await node.call(shop.show, "payee")).payments == [call_id] * (1 if has_saved_answers else 2)
    exported = await run_command(node, "export", "bank", "--prefix", "ada")
    [renewal] = json.loads(exported.splitlines()[-2])["reminders"]
    assert (renewal["name"], renewal["id"], renewal["data"]) == ("renew", "card", "gold")
    assert abs(datetime.fromisoformat(renewal["due"]) - shop.RENEWAL).total_seconds() < 1
    await run_command(node, "restart", "bank", "parked", "--parked")
    assert await wait_done(node, "parked") == ["survived"]


async def check_recipes(node):
    assert await shop.prices.get(node, "tea") == Decimal("2.50")
    assert await shop.tags.members(node, "map") == {shop.Point(1.5, 2)}
    assert await shop.scores.top(node, "game", 3) == [("ada", 2), ("bob", 1)]
    async with shop.news.subscribe(node, "weather", last=1) as messages:
        assert (await anext(messages)).payload == "rain"
    assert [holder.name for holder in await shop.locks.holders(node, "door")] == ["writer"]
    assert (await shop.jobs.status(node, "report")).last is not None


async def check_workflows(node, minor):
    await shop.shipped.send(node, "waiting", "by van")
    assert await shop.order.result(node, "waiting") == ("tea", minor, "by van")
    assert await shop.order.result(node, "done") == ("tea", minor, "by post")
    if minor >= 5:  # in 0.4, the deletion of a key ended its requests
        while not [run_id async for run_id in node.keys(shop.fees)]:  # noqa: ASYNC110 - no event precedes the run
            await trio.sleep(0.1)
        assert await shop.fee.result(node, "closing fee") == 5
    if minor >= 15:
        await shop.orders.cancel(node, "failing")
        assert await shop.speech.result(node, "failing") == "interrupted"


async def check_all(node, minor, *, has_saved_answers=True):
    await check_values(node, minor)
    await check_keys(node, minor)
    await check_reminders(node, has_saved_answers=has_saved_answers)
    await check_recipes(node)
    if minor >= 4:
        await check_workflows(node, minor)


@pytest.mark.quick
def test_each_earlier_release_has_a_sample():
    assert set(range(1, int(__version__.split(".")[1]))) <= set(RELEASES)


async def check_database(storage, minor):
    async with open_shop(storage) as node:
        await check_all(node, minor)
    if minor >= 15:  # the session has expired by a lowered lifetime, so a raised one must not bring it back
        app, touch = shop.make_sessions(shop.CENTURY)
        async with open_node(app, storage=str(storage), **SETTINGS) as node:
            assert await node.call(touch, "ended") == 1


async def check_is_no_backup(storage, folder):
    with pytest.raises(ConfigError, match=r"it is no backup|has not ended"):
        await copy_database(str(storage), str(folder / "restored.sqlite"))


def restore_postgres(postgres, dump):
    database = postgres.new_database()
    postgres.execute(dump.read_text(), database=database)
    return postgres.url(database)


def restore_mongodb(mongodb, dump):
    database = mongodb.client()[mongodb.new_database()]
    for name, collection in json_util.loads(dump.read_text()).items():
        database.command("createIndexes", name, indexes=collection["indexes"])
        if collection["documents"]:
            database[name].insert_many(collection["documents"])
    return database


@each_release(since=3)
async def test_an_sqlite_file_opens_whole(sample, minor):
    await check_database(sample / "shop.sqlite", minor)


@each_release(since=15)
async def test_an_incomplete_copy_in_sqlite_is_no_backup(sample):
    await check_is_no_backup(sample / "incomplete-shop.sqlite", sample)


@each_release(since=3)
async def test_a_dump_of_postgresql_opens_whole(sample, minor, postgres):
    await check_database(restore_postgres(postgres, sample / "postgresql.sql"), minor)


@each_release(since=15)
async def test_an_incomplete_copy_in_postgresql_is_no_backup(sample, postgres):
    await check_is_no_backup(restore_postgres(postgres, sample / "incomplete-postgresql.sql"), sample)


class TestMongoDB:
    pytestmark = ON_MONGODB

    @each_release(since=7)
    async def test_a_dump_opens_whole(self, sample, minor, mongodb):
        database = restore_mongodb(mongodb, sample / "mongodb.json")
        if minor >= 11:  # as after an interrupted repair of a torn dump
            database.swimring_states.update_many({"value": {"$exists": True}}, {"$set": {"stamps": [b"1"]}})
        await check_database(mongodb.url(database.name), minor)

    @each_release(since=15)
    async def test_an_incomplete_copy_is_no_backup(self, sample, mongodb):
        database = restore_mongodb(mongodb, sample / "incomplete-mongodb.json")
        await check_is_no_backup(mongodb.url(database.name), sample)


@each_release(since=3)
async def test_an_export_is_imported_whole(sample, minor):
    async with open_shop(sample / "imported.sqlite", paused=True) as node:
        await run_command(node, "import", str(sample / "export.jsonl"))
    async with open_shop(sample / "imported.sqlite") as node:
        await check_all(node, minor, has_saved_answers=minor >= 5)  # earlier exports lack them


@each_release(since=1)
async def test_a_state_folder_keeps_its_files_and_its_generation(sample):
    last = int((sample / "state/swimring-generation").read_text())
    async with open_node(state=sample / "state", **SETTINGS) as node:
        assert await node.store.read("notes") == b"kept"
        assert node.me.generation > last


@pytest.mark.quick
def test_the_first_access_file_grants_what_it_did():
    file = read_access_file(SAMPLES / "access-0.5.toml")
    assert (file.enforce, file.operators, file.run_by) == (True, {"ops"}, {"inventory": "inventory"})
    assert [file.allowed(caller, "inventory") for caller in ("orders", "ops")] == [{"reserve", "stock"}, {"stock"}]
