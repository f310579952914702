"""What each release has stored opens whole, in each database and as an export. samples/README.md has the files."""

import json
import tarfile
from contextlib import asynccontextmanager
from datetime import datetime
from decimal import Decimal
from pathlib import Path

import pydantic
import pytest
import trio
from bson import json_util

from swimring import ConfigError, HandlerFailed, InvalidRequest, Service, __version__, open_node
from swimring.access.access_file import read_access_file
from swimring.service.recipe_interface import is_worded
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


async def read_book(node, key, *, until=None, handler=shop.book):
    """Return the items of a key of the till, or of ``handler``, as soon as they have the item ``until``."""
    async with node.open(handler, key) as books:
        async for items in books:
            if until is None or until in items:
                return items
    raise AssertionError


async def check_waiting_messages(node, minor):
    """Check what an operator sees while the node is paused."""
    lines = map(json.loads, (await run_command(node, "export", "post")).splitlines())
    waiting = {line["key"]: line.get("reminders") for line in lines if "key" in line}
    timer, *calls = waiting["sender"]
    assert [one["name"] for one in (timer, *calls)] == ["swimring.expiry", *["swimring.send"] * 5]
    lifetime = datetime.fromisoformat(timer["due"]) - datetime.fromisoformat(timer["began"])
    assert lifetime.total_seconds() == pytest.approx(shop.CENTURY * 9 / 8)
    assert [call["line"] == calls[0]["line"] for call in calls] == [True, True, True, False, False]
    assert "the till is closed" in calls[0]["error"]
    assert [message["line"] for message in waiting["editor"]] == [""] * 3
    assert "the list is closed" in waiting["editor"][0]["error"]
    if minor >= 18:
        failing = {one["key"]: one for one in json.loads(await run_command(node, "due", "--json"))["consumers"]}
        spans = {key: (one["first"], one["last"], one["waiting"]) for key, one in failing.items()}
        assert spans == {"letters": (2, 2, 2), "slips": (6, 105, 250)}
        assert "the desk is closed" in failing["letters"]["error"]


async def check_messages(node):
    assert await read_book(node, "inbox", until=2) == ["hash of tulip", 1, 2]
    assert await read_book(node, "limit", until="last") == [35, "last"]  # the call that has set 30 has a receipt
    assert await read_book(node, "farewells", until="hash of bye") == ["hash of bye"]
    assert await read_book(node, "patches", until="") == ["phone", "city phone", ""]
    assert await node.call(shop.show_sender, "sender") == ["sent"]


async def check_receipts(node):
    assert await node.repeated_as("top-up").call(shop.enter, "receipts", 10) == 1
    with pytest.raises(HandlerFailed, match="RetryDiverged"):
        await node.repeated_as("order", age=1, stored_errors=1).call(shop.charge, "buyer")
    assert await read_book(node, "receipts") == [10, 400]


async def check_error_texts(node):
    for worded, text in (True, "sold out"), (False, "4111-1111"):
        with pytest.raises(ValueError, match=text) as of_call:
            await node.repeated_as("card", age=1).call(shop.refuse, "receipts", is_worded=worded)
        with pytest.raises(ValueError, match=text) as of_run:
            await shop.refused.result(node, f"worded {worded}")
        assert is_worded(of_call.value) == is_worded(of_run.value) == worded


async def check_retries(node):
    await shop.refunds.retry(node, "mend")
    for run_id, problem, items in (
        ("reprice", "with other arguments", [1, 2]),
        ("undo", "may have undone the call", [30, -30]),
        ("mend", "", [1, 3, 70]),
    ):
        async with shop.refunds.watch(node, run_id) as infos:
            async for info in infos:
                if info.status != "running":
                    break
        assert info.status == ("stuck" if problem else "done"), info
        assert problem in info.problem
        assert await read_book(node, run_id) == items


async def check_reserve(node):
    [_header, *lines, _count] = map(json.loads, (await run_command(node, "export", "mailer")).splitlines())
    [calls] = [line["reminders"] for line in lines if line["key"] == "outbox"]
    assert len(calls) == shop.IN_RESERVE


async def check_repeated_call(node):
    await shop.shipped.send(node, "repeated", "by post")
    assert await shop.ticket.result(node, "repeated") == ("seat 7", "by post")


async def check_backlogs(node):
    assert await read_book(node, "letters", until="waiting", handler=shop.filed) == shop.LETTERS
    call_ids = await read_book(node, "ids of letters")  # the failing letter has made its call before
    assert len(call_ids) == len(set(call_ids)) == len(shop.LETTERS)
    assert await node.call(shop.inspect_desk, "letters") == (0, shop.LETTERS, [])

    assert await read_book(node, "slips", until=shop.SLIPS[-1], handler=shop.filed) == shop.SLIPS
    assert await node.call(shop.inspect_desk, "slips") == (0, [], [])

    assert await node.call(shop.inspect_desk, "away") == (1, ["paused"], [])
    await node.call(shop.resume, "away")
    assert await read_book(node, "away", until="paused", handler=shop.filed) == ["paused"]


async def check_overflow(node):
    for receiver in "dock", "closed dock":
        assert await read_book(node, receiver, until=shop.CRATES[-1]) == shop.CRATES


async def check_retention(storage):
    """A lowered ``keep`` counts from the stored times, and not from this start."""
    for keep, texts in (shop.CENTURY, ["before keep", "under keep"]), (60, []):
        diary, _, read = shop.make_diary(keep=keep)
        async with open_node(diary, storage=str(storage), **SETTINGS) as node:
            assert await node.call(read, "ada") == texts


async def check_all(node, minor, *, has_saved_answers=True):
    await check_values(node, minor)
    await check_keys(node, minor)
    await check_reminders(node, has_saved_answers=has_saved_answers)
    await check_recipes(node)
    if minor >= 4:
        await check_workflows(node, minor)
    if minor >= 16:
        await check_messages(node)
        await check_receipts(node)
        await check_error_texts(node)
        await check_retries(node)
    if minor >= 17:
        await check_reserve(node)
        await check_repeated_call(node)
        assert [await shop.post_entry(node, item) for item in (5, 6)] == [1, 400]
    if minor >= 18:
        await check_backlogs(node)
        await check_overflow(node)
        with pytest.raises(InvalidRequest, match="other arguments"):
            await node.repeated_as("top-up").call(shop.enter, "receipts", 11)


@pytest.mark.quick
def test_each_earlier_release_has_a_sample():
    assert set(range(1, int(__version__.split(".")[1]))) <= set(RELEASES)


async def start_and_stop(*services, storage, **settings):
    async with open_node(*services, storage=str(storage), **SETTINGS | settings):
        pass


async def check_starts(storage):
    """Check the rows that refuse or allow a start: ``layout``, ``ran`` and ``roll``."""
    with pytest.raises(ConfigError, match="loses owed and gains debt"):
        await start_and_stop(shop.make_ledger("debt")[0], storage=storage)
    with pytest.raises(ConfigError, match="the default of the indexed field owed"):
        await start_and_stop(shop.make_ledger("owed", default=1)[0], storage=storage)
    await start_and_stop(shop.make_ledger("cents")[0], storage=storage)  # it has served before
    with pytest.raises(ConfigError, match="Line loses cents and gains owed"):
        await start_and_stop(shop.make_billing("owed")[0], storage=storage)

    with pytest.raises(ConfigError, match="visits has no rows under the cluster name wiki"):
        await start_and_stop(Service("wiki"), shop.visits, storage=storage, cluster=None)
    await start_and_stop(Service("blog"), shop.visits, storage=storage, cluster=None)

    async with open_node(shop.make_carts(durable=False), name="old", **SETTINGS) as old:
        with pytest.raises(ConfigError, match="would bring deleted keys back"):
            await start_and_stop(shop.make_carts(durable=True), storage=storage, join=[str(old.me.address)])


async def check_numbers_in_layouts(storage):
    with pytest.raises(ConfigError, match="keep PAID = 2"):
        await start_and_stop(shop.make_parcels(statuses=("OPEN", "HELD", "PAID"))[0], storage=storage)
    with pytest.raises(ConfigError, match="width"):
        await start_and_stop(shop.make_parcels(sides=("height", "width"))[0], storage=storage)
    await start_and_stop(shop.make_parcels()[0], storage=storage)


async def check_consumers_and_dicts_in_layouts(storage):
    with pytest.raises(ConfigError, match="removes the consumer of the records letters"):
        await start_and_stop(shop.make_desk()[0], storage=storage)
    with pytest.raises(ConfigError, match="changes batch= of the consumer of the records slips"):
        await start_and_stop(shop.make_desk_without_batches(), storage=storage)
    with pytest.raises(ConfigError, match="becomes Theme"):
        await start_and_stop(shop.make_themes(in_a_dict=False)[0], storage=storage)
    with pytest.raises(ConfigError, match="gains the hidden or masked field token"):
        await start_and_stop(shop.make_themes(token=(str, pydantic.Field("", exclude=True)))[0], storage=storage)
    await start_and_stop(shop.make_themes()[0], storage=storage)


async def check_idempotency_key(node):
    """An export lacks this answer, since its key has no receipts."""
    async with shop.news.subscribe(node, "order/7/#") as messages:
        for topic in "order/7/buyer", "order/7/seller":
            await shop.send_news(node, topic)
        assert (await anext(messages)).topic == "order/7/seller"


async def check_database(storage, minor):
    if minor >= 18:
        await check_consumers_and_dicts_in_layouts(storage)
    if minor >= 17:
        await check_numbers_in_layouts(storage)
    if minor >= 16:
        await check_starts(storage)
        async with open_shop(storage, paused=True) as node:
            await check_waiting_messages(node, minor)
    async with open_shop(storage) as node:
        await check_all(node, minor)
        if minor >= 16:
            await check_idempotency_key(node)
    if minor >= 18:
        await check_retention(storage)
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
        if minor >= 16:
            await check_waiting_messages(node, minor)
    async with open_shop(sample / "imported.sqlite") as node:
        await check_all(node, minor, has_saved_answers=minor >= 5)  # earlier exports lack them
    if minor >= 18:
        await check_retention(sample / "imported.sqlite")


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
