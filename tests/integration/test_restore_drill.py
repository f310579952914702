"""The page "Back up, restore and copy", typed as it stands, with real nodes, databases and a provider of payments."""

import itertools
import json
import os
import re
import shutil
import signal
import sqlite3
import sys
from collections import defaultdict
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path

import pytest
import trio
from trio_util import AsyncValue

from swimring import Request, Service, open_node
from swimring.client import connect
from swimring.ownership.durable.expiry_watermarks import NO_WATERMARKS
from swimring.storage import open_storage
from tests.support.databases.mongo_servers import HOW_TO, ON_MONGODB, commands_of_how_to, run_mongodb
from tests.support.databases.postgres_server import NO_SERVER, find_programs, run_postgres
from tests.support.state import drill_shop as shop
from tests.support.suite.hanging import HANGS
from tests.support.suite.page_files import DOCS, blocks_of
from tests.support.system.fork_server import without_shell
from tests.support.system.free_ports import free_port
from tests.support.system.processes import environment, started

pytestmark = [pytest.mark.slow, pytest.mark.skipif(find_programs() is None, reason=NO_SERVER)]

BLOCKS = blocks_of((DOCS / "howto/back-up-restore-and-copy.md").read_text())
SAME_SERVER, NEW_SERVER, RENAME, RETIRE, LIST_NAMES = (text for kind, text in BLOCKS if kind == "sql")
(RECOVERY,) = (text for kind, text in BLOCKS if kind == "ini")
COMMANDS = re.findall(r"(?m)^\$ (.*)", "".join(text for kind, text in BLOCKS if kind == "console"))
BACK_UP, LOAD, START_PAUSED, DOCTOR, DUE, CANCEL, RESUME, UNSET, COPY = COMMANDS
START = START_PAUSED.removesuffix(" --paused")
CUSTOMERS = "ada", "bob", "eve", "kim"
WITNESS = "witness"
"""An order that is in the backup, and whose charge the provider holds back until the backup has ended."""


class Provider:
    """Notes each request for a charge, with its idempotency key."""

    def __init__(self):
        self.requests = []
        self._count = AsyncValue(0)
        self.takes_witness = trio.Event()

    async def serve(self, stream):
        async with stream:
            text = b"".join([chunk async for chunk in stream])
            if text:  # else its node has stopped
                what, key = json.loads(text)
                if what == WITNESS:
                    await self.takes_witness.wait()
                self.requests.append((what, key))
                self._count.value += 1

    def charges(self, since=0):
        return {what for what, _ in self.requests[since:]}

    async def wait_for(self, charges, *, since=0):
        await self._count.wait_value(lambda _: set(charges) <= self.charges(since))

    async def wait_for_rent(self, *, since):
        await self._count.wait_value(lambda _: any(what.startswith("rent") for what in self.charges(since)))

    def under_several_keys(self):
        keys = defaultdict(set)
        for what, key in self.requests:
            keys[what].add(key)
        return {what for what in keys if len(keys[what]) > 1}


class Site:
    """The terminal of an operator, and the nodes that were started from it."""

    def __init__(self, folder, nursery, provider_port, count):
        self.folder = folder
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(count)]
        self._nursery = nursery
        self._nodes = {}
        shutil.copy(shop.__file__, folder / "shop.py")
        self.variables = environment() | {
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), str(find_programs()), os.environ["PATH"]]),
            "PROVIDER_PORT": str(provider_port),
            "SWIMRING_CLUSTER": "shop",
            "SWIMRING_JOIN": ",".join(self.addresses),
            "SWIMRING_EXPECT": str(count),
            "SWIMRING_PROFILE": "lan",
            "SWIMRING_ADMIN": "off",
        }

    def use(self, server):
        self.variables["SWIMRING_STORAGE"] = server.url("shop", "shop:PASSWORD")

    async def type(self, line, *, status=0):
        ended_with, output = await self._run_line(line)
        assert ended_with == status, output
        return output

    async def ask_doctor(self):
        """Return what the doctor says once each node has answered in time. On a busy machine it blames the network."""
        while True:
            status, output = await self._run_line(DOCTOR)
            has_all_reports = len(re.findall(r"(?m)^\w+ +storage ", output)) >= len(self.addresses)
            if has_all_reports and not re.search(r"(?m)^bad +(tcp|udp|mtu|reach) ", output):
                assert status == 0, output
                return output
            print(output)  # noqa: T201 - pytest shows it after a failure

    async def _run_line(self, line):
        options = {"cwd": self.folder, "env": self.variables, "capture_stdout": True, "capture_stderr": True}
        done = await trio.run_process(without_shell(line) or ["sh", "-c", line], check=False, **options)
        return done.returncode, (done.stdout + done.stderr).decode()

    async def start(self, line, addresses=()):
        for address in addresses or self.addresses:
            self._nodes[address] = await self._nursery.start(self._run_node, line, address)
        for node in self._nodes.values():
            await node.wait_address()

    async def _run_node(self, line, address, task_status):
        variables = self.variables | {"SWIMRING_LISTEN": address}
        command = without_shell(line) or ("sh", "-c", f"exec {line}")
        async with started(command=command, cwd=self.folder, environ=variables) as node:
            task_status.started(node)
            try:
                await node.wait_ended()
            finally:
                print(node.said)  # noqa: T201 - pytest shows it after a failure

    async def stop(self, addresses=()):
        nodes = [self._nodes.pop(address) for address in addresses or self.addresses]
        for node in nodes:
            node.signal(signal.SIGTERM)
        assert [await node.wait_ended() for node in nodes] == [0] * len(nodes)


@asynccontextmanager
async def open_site(folder, server, *, count):
    """Prepare a shop. On a ``server`` of PostgreSQL, its tables are in a schema of their own."""
    provider = Provider()
    with trio.fail_after(HANGS):
        async with trio.open_nursery() as nursery:
            [listener] = await nursery.start(partial(trio.serve_tcp, provider.serve, 0, host="127.0.0.1"))
            site = Site(folder, nursery, listener.socket.getsockname()[1], count)
            if server is not None:
                administer(server, NEW_SERVER)
                server.execute("CREATE SCHEMA swimring AUTHORIZATION shop", database="shop")
                site.use(server)
            yield site, provider
            nursery.cancel_scope.cancel()


def administer(server, statements):
    for statement in statements.splitlines():
        server.execute(statement)


@pytest.fixture
def old_server():
    with run_postgres(syncs=False) as server:
        yield server


@pytest.fixture
def new_server():
    with run_postgres(syncs=False) as server:
        yield server


async def keep_ordering(mesh, until):
    for number in itertools.count():
        await mesh.call(shop.order, CUSTOMERS[number % len(CUSTOMERS)], f"order {number}")
        await shop.purchase.start(mesh, f"purchase {number}")
        if number >= 3:
            await shop.shipped.send(mesh, f"purchase {number - 3}", "by post")
        with trio.move_on_after(0.2):
            await until.wait()
        if until.is_set():
            break


async def wait_until_it_waits_for_shipping(mesh, run_id):
    """The provider sees a charge before the run has stored the result of that step."""
    async with shop.purchases.watch(mesh, run_id) as statuses:
        async for status in statuses:
            if status.pending == ["wait shipped"]:
                return


async def drill(site, provider, back_up, restore):
    """Type ``back_up`` under load, go on, stop the nodes, await ``restore``, and resume as the page says."""
    await site.start(START)
    async with connect(*site.addresses) as mesh, trio.open_nursery() as load:
        load.start_soon(keep_ordering, mesh, closing_time := trio.Event())
        await shop.purchase.start(mesh, "the piano")
        await provider.wait_for(["order 1", "rest of purchase 1", "deposit of the piano"])
        await wait_until_it_waits_for_shipping(mesh, "the piano")
        await shop.purchase.start(mesh, "order-7")
        await mesh.call(shop.order, "zoe", WITNESS)
        await site.type(back_up)
        provider.takes_witness.set()

        after_backup = len(provider.requests)
        await mesh.call(shop.order, "bob", "too late")
        await shop.shipped.send(mesh, "the piano", "by truck")
        await provider.wait_for([WITNESS, "too late", "rest of the piano", "postage of the piano"])
        await provider.wait_for_rent(since=len(provider.requests))
        closing_time.set()
    await site.stop()
    last_rent = max(what for what in provider.charges(after_backup) if what.startswith("rent"))

    await restore()
    before_restore = len(provider.requests)  # by now it has read the last requests of the stopped nodes
    await site.start(START_PAUSED)
    assert re.search(r"(?m)^warn paused", await site.ask_doctor())
    due = await site.type(DUE)
    assert re.search(r"wallets\s+reminder\s+charge\s+[1-9]", due), due
    assert re.search(r"jobs\s+job\s+rent\s", due), due
    async with connect(*site.addresses) as mesh:
        unpaid = set()
        for customer in (*CUSTOMERS, "zoe"):
            wallet, history = await mesh.call(shop.show, customer)
            assert wallet.orders == len(history)
            assert "too late" not in history
            unpaid.update(wallet.unpaid)
        assert WITNESS in unpaid
        await shop.shipped.send(mesh, "order-7", "by post")  # so that it has a charge to make
        await site.type(CANCEL)
        running = [run_id async for run_id, _ in shop.purchases.runs(mesh, "running")]
        for run_id in running:
            await shop.shipped.send(mesh, run_id, "again")
        assert len(provider.requests) == before_restore

        await site.type(RESUME)
        of_piano = "rest of the piano", "postage of the piano"  # the second is a child, which the backup lacks
        await provider.wait_for([*unpaid, last_rent, *of_piano], since=before_restore)
        for run_id in running:
            await shop.purchase.result(mesh, run_id)
    assert "deposit of the piano" not in provider.charges(before_restore)

    for address in site.addresses:
        await site.stop([address])
        await site.start(START, [address])
    await site.type(UNSET)
    await provider.wait_for_rent(since=len(provider.requests))
    assert not [what for what in provider.charges(before_restore) if "order-7" in what]
    assert provider.under_several_keys() == set()


async def test_a_restore_on_a_new_server_charges_nothing_under_a_second_key(old_server, new_server, tmp_path):
    async def restore():
        create_user, set_path, create_database = NEW_SERVER.splitlines()
        administer(new_server, f"{create_user}\n{create_database}")  # the operator overlooks a line
        site.use(new_server)
        await site.type(LOAD)
        assert set_path in " ".join((await site.type(START_PAUSED, status=2)).split())
        administer(new_server, set_path)

    async with open_site(tmp_path, old_server, count=2) as (site, provider):
        await drill(site, provider, BACK_UP, restore)


def on_mongodb(test):
    for mark in ON_MONGODB:
        test = mark(test)
    return test


@pytest.fixture
def shards():
    with run_mongodb() as servers:
        servers.start_sharded()
        yield servers


@on_mongodb
async def test_the_drill_a_rename_and_a_retirement_on_shards_of_mongodb(shards, tmp_path):
    *_, back_up, load = re.findall(r"(?m)^\$ (.*)", HOW_TO)
    (rename,) = (text for kind, text in blocks_of(HOW_TO) if kind == "sql")
    (retire,) = commands_of_how_to()["delete"]
    backup = tmp_path / "backup.sqlite"

    def use(database):
        site.variables["SWIMRING_STORAGE"] = shards.url(database)
        (tmp_path / "mongodb.url").write_text(shards.url(database))

    async def restore_into(database):
        use(database)
        await site.type(load)

    async with open_site(tmp_path, None, count=2) as (site, provider):
        use("shop")
        await drill(site, provider, back_up, partial(restore_into, "restored"))
        await site.stop()

    with closing(sqlite3.connect(backup)) as file:
        file.executescript(rename)
    async with open_site(tmp_path, None, count=1) as (site, provider):
        await restore_into("staging")
        site.variables["WALLETS_NAME"] = "accounts"
        await site.start(START_PAUSED)
        assert re.search(r"accounts\s+reminder\s+charge\s+[1-9]", await site.type(DUE))
        async with connect(*site.addresses) as mesh:
            message = {"ns": "accounts", "key": "ada"}
            wallet, history = await mesh.request(message | {"cmd": "show"})
            assert wallet["orders"] == len(history) > 0
            assert await mesh.request(message | {"cmd": "count_found", "orders": len(history)}) >= 1
        assert provider.requests == []

    restored = shards.client().restored
    spaces = set(restored.swimring_states.distinct("space"))
    restored.command(retire)
    assert spaces - set(restored.swimring_states.distinct("space")) == {"wallets\0shop"}


async def test_a_staging_copy_charges_nothing_and_can_be_renamed_and_retired(old_server, new_server, tmp_path):
    def execute(statements):
        return new_server.execute(f"SET search_path = swimring; {statements}", database="shop")

    async with open_site(tmp_path, old_server, count=1) as (site, provider):
        await site.start(START_PAUSED)  # so that the charge is still to be made when the copy is taken
        async with connect(*site.addresses) as mesh:
            await mesh.call(shop.order, "ada", "the order", is_insured=True)
        site.variables["PRODUCTION"] = site.variables["SWIMRING_STORAGE"]
        administer(new_server, NEW_SERVER)
        site.use(new_server)
        await site.type(COPY)
        await site.type(RESUME)
        await provider.wait_for(["the order", "insurance of the order"])
        await site.stop()
        in_production = len(provider.requests)

        execute(RENAME)
        execute(re.sub("SET service.*;", "SET cluster = 'store' WHERE cluster = 'shop';", RENAME))
        site.variables |= {"SWIMRING_PAUSED": "true", "SWIMRING_CLUSTER": "store", "WALLETS_NAME": "accounts"}
        await site.start(START)
        assert re.search(r"accounts\s+reminder\s+charge\s+1", await site.type(DUE))
        async with connect(*site.addresses) as mesh:
            message = {"ns": "accounts", "key": "ada"}
            wallet, history = await mesh.request(message | {"cmd": "show"})
            assert (wallet["orders"], history) == (1, ["the order"])
            assert await mesh.request(message | {"cmd": "count_found", "orders": 1}) == 1
        assert len(provider.requests) == in_production
        await site.type(RESUME)
        await provider.wait_for(["the order", "insurance of the order"], since=in_production)
        assert provider.under_several_keys() == {"the order"}, "the page warns of that"
        await site.stop()

    execute(RETIRE.replace("wallets", "accounts").replace("shop", "store"))
    for table in "states", "records", "entries":
        names = new_server.execute(LIST_NAMES.replace("swimring_states", f"swimring.swimring_{table}"), database="shop")
        assert "accounts" not in {service for _, service, _ in names}


async def test_keys_that_get_the_name_of_a_retired_service_do_not_get_its_expiry(postgres):
    def counter(name, **options):
        service = Service(name)
        service.own_keys(int, durable=True, **options)

        @service.on("add", once=True)
        async def add(request: Request, cents: int) -> int:
            request.own.state += cents
            return request.own.state

        return service, add

    async def add_to_ada(name, cents):
        service, add = counter(name)
        async with open_node(service, cluster="shop", listen="127.0.0.1:0", storage=url) as node:
            return await node.call(add, "ada", cents)

    database = postgres.new_database()
    url = postgres.url(database)
    await add_to_ada("wallets", 5)
    postgres.execute("UPDATE swimring_states SET used = used - interval '1 day'", database=database)
    retired, _ = counter("accounts", forget_after=60)
    [owned] = retired.owned
    async with open_storage(url, cluster="shop") as storage:  # a node would write that row after a minute
        await storage.save([NO_WATERMARKS.next_save(owned, now=0.0, wall_ms=1)])

    postgres.execute(RETIRE.replace("wallets", "accounts"), database=database)
    postgres.execute(RENAME, database=database)
    assert await add_to_ada("accounts", 0) == 5


async def test_a_restore_on_the_same_server_and_to_a_point_in_time(old_server, tmp_path):
    async def orders_of_ada():
        await site.start(START_PAUSED)
        async with connect(*site.addresses) as mesh:
            _, history = await mesh.call(shop.show, "ada")
        await site.stop()
        return history

    archive = old_server.folder / "archive"
    archive.mkdir()
    archive.chmod(0o777)
    old_server.append_settings(f"archive_mode = on\narchive_command = 'cp %p {archive}/%f'")
    old_server.crash()
    old_server.start()
    async with open_site(tmp_path, old_server, count=1) as (site, _):
        await site.start(START_PAUSED)
        with run_postgres(standby_of=old_server, syncs=False, starts=False) as base_backup:
            async with connect(*site.addresses) as mesh:
                await mesh.call(shop.order, "ada", "in the dump")
                await site.type(BACK_UP)
                await mesh.call(shop.order, "ada", "before the mistake")
                [(moment,)] = old_server.execute("SELECT clock_timestamp()::text")
                await mesh.call(shop.order, "ada", "the mistake")
            await site.stop()
            [(last_log,)] = old_server.execute("SELECT pg_walfile_name(pg_switch_wal())")
            old_server.wait_until("SELECT last_archived_wal >= %s FROM pg_stat_archiver", [last_log])

            (base_backup.folder / "data/standby.signal").rename(base_backup.folder / "data/recovery.signal")
            recovery = re.sub("'20.*'", f"'{moment}'", RECOVERY).replace("/var/lib/archive", str(archive))
            base_backup.append_settings(f"archive_mode = off\n{recovery}")
            base_backup.start()
            base_backup.wait_until("SELECT NOT pg_is_in_recovery()")  # it takes readers before it is promoted
            site.use(base_backup)
            assert await orders_of_ada() == ["in the dump", "before the mistake"]

        administer(old_server, SAME_SERVER)
        site.use(old_server)
        await site.type(LOAD)
        assert await orders_of_ada() == ["in the dump"]
