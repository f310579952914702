"""Let a release write its sample of stored data: ``python -m tests.tools.write_sample 0.18 COMMIT``.

It needs PostgreSQL and MongoDB on the PATH. tests/compatibility/samples/README.md describes the files. This file also
runs with the package of that release, so the functions import what only one side has.
"""

import multiprocessing
import os
import re
import sqlite3
import subprocess
import sys
import tarfile
import tempfile
from contextlib import closing, suppress
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import trio

ROOT = Path(__file__).parents[2]
SETTINGS = {"name": "writer", "cluster": "shop", "listen": "127.0.0.1:0", "join": ["127.0.0.1:1"]}
DEATHS_TO_PARK = 3
EARLIER_LIFETIME, GRACE_OF_EXPIRY = 86_400, 10

# ------------------------------------------------------------------------------------- with the package of the release


async def write_state_folder():
    from swimring import open_node

    async with open_node(state="state", **SETTINGS) as node:
        await node.store.write("notes", b"kept")


async def die_of_a_reminder(storage, is_first):
    from swimring import open_node
    from tests.support.releases import stored_shop as shop

    async with open_node(*shop.services, storage=storage, **SETTINGS) as node:
        await (node.call(shop.order_crash, "parked") if is_first else node.call(shop.show, "parked"))
        await trio.sleep_forever()


async def write_values(storage):
    from swimring import open_node
    from tests.support.releases import stored_shop as shop

    async with open_node(shop.values, storage=storage, **SETTINGS) as node:
        await node.call(shop.put_values, "all")
        await node.call(shop.put_values, "saved by an older class")


async def save_with_an_older_class(storage):
    from swimring import Request, Service, open_node

    @dataclass
    class Values:
        text: str

    app = Service("values")
    older = app.own_keys(Values, durable=True)

    @app.on("edit", once=False)
    async def edit(request: Request) -> None:
        older.of(request).state.text = "edited"

    async with open_node(app, storage=storage, **SETTINGS) as node:
        await node.call(edit, "saved by an older class")


async def keep_a_session(storage, forget_after):
    """Begin a session, or let it expire by a lowered lifetime. Each sweep writes the watermarks of expiry."""
    from swimring import open_node
    from swimring.ownership.expiry import clean_up
    from tests.support.releases import stored_shop as shop

    clean_up.SWEEP_INTERVAL = 1
    app, touch = shop.make_sessions(forget_after)
    async with open_node(app, storage=storage, **SETTINGS) as node:
        if forget_after == EARLIER_LIFETIME:
            await node.call(touch, "ended")
            await trio.sleep(3)
        else:
            await trio.sleep(forget_after + GRACE_OF_EXPIRY + 3)


async def fail_to_copy(storage, target):
    from swimring.storage.database_copy import copy_database

    def interrupt(_table, _count):
        raise InterruptedError

    with suppress(InterruptedError):
        await copy_database(storage, target, on_progress=interrupt)


async def write_layouts(storage):
    """Let a field be renamed by force, and a workflow run whose step returns a class."""
    from swimring import open_node
    from tests.support.releases import stored_shop as shop

    for name in "cents", "owed":
        app, book = shop.make_ledger(name)
        async with open_node(app, storage=storage, allow_field_changes=True, **SETTINGS) as node:
            await node.call(book, name)
    flows, bill = shop.make_billing("cents")
    async with open_node(flows, storage=storage, **SETTINGS) as node:
        await bill.start(node, "first")
        await bill.result(node, "first")
    if shop.RELEASE >= 17:
        app, pay = shop.make_parcels()
        async with open_node(app, storage=storage, **SETTINGS) as node:
            await node.call(pay, "first")
    if shop.RELEASE >= 18:
        (themes, paint), (diary, write, _) = shop.make_themes(), shop.make_diary()
        async with open_node(themes, diary, storage=storage, **SETTINGS) as node:
            await node.call(paint, "ada")
            await node.call(write, "ada", "before keep")


async def run_in_a_blog(storage):
    """Let a service run in the cluster "blog", before it gets rows in "shop"."""
    from swimring import Service, open_node
    from tests.support.releases import stored_shop as shop

    async with open_node(Service("blog"), shop.visits, storage=storage, **SETTINGS | {"cluster": None}):
        pass


async def abandon_a_roll(storage):
    """Let a canary save rows of keys that the other node keeps in memory."""
    from swimring import open_node
    from tests.support.releases import stored_shop as shop

    carts = shop.make_carts(durable=True)
    async with open_node(shop.make_carts(durable=False), **SETTINGS) as old:
        settings = SETTINGS | {"name": "canary", "join": [str(old.me.address)]}
        async with open_node(carts, storage=storage, **settings) as canary:
            await canary.wait_ring(carts, nodes=2)
            await trio.sleep(3)
            for number in range(12):
                await carts.put(canary, f"cart {number}", number)
            os._exit(0)


async def leave_calls_half_done(node):
    from swimring import HandlerFailed
    from tests.support.releases import stored_shop as shop

    await node.call(shop.enter, "limit", 30)  # so the sent call leaves this key unchanged
    await node.call(shop.send_all, "sender")
    await node.call(shop.send_and_leave, "left")
    await node.call(shop.queue_patches, "editor")
    for name in shop.RETRIED:
        await shop.retried.start(node, name, name)
    await shop.send_news(node, "order/7/buyer")

    await node.repeated_as("top-up").call(shop.enter, "receipts", 10)
    with suppress(HandlerFailed):
        await node.repeated_as("order", age=1).call(shop.charge, "buyer")
    for is_worded in True, False:
        await shop.refused.start(node, f"worded {is_worded}", is_worded=is_worded)
        with suppress(ValueError):  # an error is stored if its call has an age
            await node.repeated_as("card", age=1).call(shop.refuse, "receipts", is_worded=is_worded)

    await trio.sleep(3)
    await node.call(shop.replace, "limit", [35])
    for key in "receipts", "limit":
        for number in range(2):
            await node.repeated_as(f"fill {number}").call(shop.fill, key)


async def repeat_a_failed_call(node):
    from swimring.recipes import RunFailed
    from tests.support.releases import stored_shop as shop

    await shop.ticket.start(node, "repeated")
    with suppress(RunFailed):
        await shop.ticket.result(node, "repeated")
    shop.tariffs.append("seat 7")
    await shop.orders.retry(node, "repeated")


async def wait_item(node, handler, key, item):
    async with node.open(handler, key) as lists:
        while item not in await anext(lists):
            pass


async def leave_backlogs(node):
    from swimring.service.keys import retention
    from tests.support.releases import stored_shop as shop

    retention.STAYS_FOR = 1  # so the rows of the first slips are removed
    await node.call(shop.write_diary, "ada", "under keep")
    await node.call(shop.hand_in, "letters", shop.LETTERS)
    await node.call(shop.hand_in, "away", ["paused"])
    await node.call(shop.hand_in, "slips", shop.SLIPS[: shop.FIRST_SLIPS])
    await wait_item(node, shop.filed, "slips", shop.FIRST_SLIPS - 1)
    await node.call(shop.hand_in, "slips", shop.SLIPS[shop.FIRST_SLIPS :])
    await node.call(shop.ship, "ship to dock", "dock")
    await wait_item(node, shop.book, "dock", shop.UNLOADED - 1)
    await node.call(shop.ship, "ship to closed dock", "closed dock")


async def write_the_rest(storage):
    from swimring import open_node
    from tests.support.releases import stored_shop as shop

    if shop.RELEASE >= 10:
        from swimring.ownership.expiry import clean_up

        clean_up.SWEEP_INTERVAL = 1  # each sweep writes the watermarks of expiry
    if shop.RELEASE >= 16:
        from swimring.ownership.leases import open_records

        open_records.RECEIPT_LASTS = float(shop.CENTURY)  # or the checks of receipts would fail after eight days
    async with open_node(*shop.services, storage=storage, **SETTINGS) as node:
        await node.call(shop.show, "parked")
        for key, balance in ("ada", 1.5), ("bob", float("inf")), ("gone", 3):
            await node.call(shop.open_account, key, "Oslo", balance)
        await node.call(shop.plan, "ada")
        for key in "guest", "member":
            await node.call(shop.add_visit, key)
        await shop.prices.put(node, "tea", Decimal("2.50"))
        await shop.tags.add(node, "map", shop.Point(1.5, 2))
        await shop.scores.add(node, "game", {"ada": 2, "bob": 1})
        await shop.news.publish(node, "weather", "rain")
        await shop.jobs.start(node, "report")
        if shop.RELEASE >= 4:
            for key, text in ("ada", "opened"), ("ada", "called"), ("gone", "opened"):
                await node.call(shop.note, key, text)
            await node.call(shop.open_account, "left", "Oslo", 4)
            await node.call(shop.leave, "left")
            for run_id in "waiting", "done":
                await shop.order.start(node, run_id, "tea")
            await shop.shipped.send(node, "done", "by post")
            await shop.order.result(node, "done")
        if shop.RELEASE >= 15:
            await shop.speech.start(node, "failing")
        if shop.RELEASE >= 18:
            await leave_backlogs(node)
        if shop.RELEASE >= 17:
            await repeat_a_failed_call(node)
            await node.call(shop.order_mails, "office")
            await shop.post_entry(node, 5)
            for number in range(2):  # so the answer and the place of that request become receipts
                await node.repeated_as(f"fill {number}").call(shop.fill, "web")
        if shop.RELEASE >= 16:
            await leave_calls_half_done(node)
        await node.call(shop.close_account, "gone")
        async with shop.locks.hold(node, "door"):
            await trio.sleep(5)  # for the reminders, the job, the steps and the watermarks
            for number in range(2 if shop.RELEASE >= 4 else 0):
                await node.repeated_as(f"statement {number}").call(shop.statement, "payee")
            if storage.endswith(".sqlite"):
                await export(shop.services, str(node.me.address))
            os._exit(0)  # so the lock stays held


async def export(services, address):
    async with await trio.open_file("export.jsonl", "wb") as file:
        for service in services:
            command = "state", "export", service.name, "--cluster", "shop", "--join", address
            await trio.run_process([sys.executable, "-m", "swimring", *command], stdout=file.wrapped)


def write_with_release(storage, target_of_copy):
    """Run each life of the node in a process of its own, since most of them end in a crash."""
    release, lives = int(os.environ["WRITING_RELEASE"]), [(write_state_folder,)]
    if release >= 18:
        from swimring.ownership.durable import storage_client
        from swimring.state import reminders

        reminders.FIRST_PARKING = 3_600.0  # or the parked reminder could come back, and end the last life too early
        storage_client.RESULT_WITHIN = 20.0  # on a busy machine, MongoDB takes long for the large commits
    if release >= 15:
        lives += [(keep_a_session, storage, EARLIER_LIFETIME), (keep_a_session, storage, 1)]
        lives += [(fail_to_copy, storage, target_of_copy)]
    if release >= 16:
        lives += [(life, storage) for life in (abandon_a_roll, write_layouts, run_in_a_blog)]
    if release >= 3:
        lives += [(die_of_a_reminder, storage, number == 0) for number in range(DEATHS_TO_PARK)]
        lives += [(write_values, storage), (save_with_an_older_class, storage), (write_the_rest, storage)]
    for life in lives:
        process = multiprocessing.get_context("fork").Process(target=trio.run, args=life)
        process.start()
        process.join()
        assert process.exitcode == 0, life


# ---------------------------------------------------------------------------------------------- with today's package


def dump_mongodb(mongodb, name):
    from bson import json_util

    database = mongodb.client()[name]
    collections = {
        name: {"indexes": [*database[name].list_indexes()], "documents": [*database[name].find()]}
        for name in database.list_collection_names()
    }
    return json_util.dumps(collections, json_options=json_util.CANONICAL_JSON_OPTIONS)


def dump_postgres(postgres, name):
    from tests.support.databases.postgres_server import find_programs

    command = [find_programs() / "pg_dump", "--inserts", "--no-owner", postgres.url(name)]
    return re.sub(r"(?m)^\\.*", "", subprocess.check_output(command, text=True))  # without the commands of psql


def write_sample(release, commit, postgres, mongodb):
    from tests.compatibility.conftest import extract

    def write_to(*storages):
        variables = os.environ | {
            "PYTHONPATH": os.pathsep.join([str(package), str(ROOT)]),
            "WRITING_RELEASE": str(minor),
        }
        subprocess.run([sys.executable, "-P", __file__, *storages], cwd=sample, env=variables, check=True)

    def write_dumps(server, dump, file, name):
        target = server.new_database()
        write_to(server.url(name), server.url(target))
        (sample / file).write_text(dump(server, name))
        if minor >= 15:
            (sample / f"incomplete-{file}").write_text(dump(server, target))

    minor = int(release.removeprefix("0."))
    with tempfile.TemporaryDirectory() as folder:
        package, sample = extract(commit, Path(folder, "package"), "swimring"), Path(folder, "sample")
        sample.mkdir()
        if minor >= 7:
            write_dumps(mongodb, dump_mongodb, "mongodb.json", mongodb.new_database())
        if minor >= 3:
            name = postgres.new_database()
            postgres.execute("CREATE SCHEMA postgres", database=name)  # tables outside `public` have a further row
            write_dumps(postgres, dump_postgres, "postgresql.sql", name)
        if minor >= 15:
            (sample / "incomplete-shop.sqlite").touch()  # a failed copy to a new file leaves nothing
        write_to(str(sample / "shop.sqlite"), str(sample / "incomplete-shop.sqlite"))
        for file in sample.glob("*.sqlite"):
            with closing(sqlite3.connect(file)) as database:
                database.execute("PRAGMA wal_checkpoint")
        with tarfile.open(ROOT / f"tests/compatibility/samples/{release}.tar.xz", "w:xz") as archive:
            for path in sorted(sample.iterdir()):
                archive.add(path, path.name)


def main(release, commit):
    from tests.support.databases.mongo_servers import run_mongodb
    from tests.support.databases.postgres_server import run_postgres

    with run_postgres(syncs=False) as postgres, run_mongodb() as mongodb:
        mongodb.start_sharded()
        write_sample(release, commit, postgres, mongodb)


if __name__ == "__main__":
    (write_with_release if "WRITING_RELEASE" in os.environ else main)(*sys.argv[1:])
