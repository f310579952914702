"""An earlier release and today's take turns on one sharded MongoDB, and each finds all that the other has stored."""

import shutil
import signal
from contextlib import asynccontextmanager

import pytest
import trio

from swimring.client import connect
from tests.compatibility.conftest import RELEASES, extract
from tests.support.databases.mongo_servers import ON_MONGODB
from tests.support.state import drill_shop as shop
from tests.support.suite.hanging import HANGS
from tests.support.suite.tiers import all_but_last
from tests.support.system.processes import environment, started, swimring

pytestmark = ON_MONGODB

CUSTOMERS = "ada", "bob", "eve", "kim"


@pytest.mark.parametrize("commit", all_but_last(pytest.mark.release, RELEASES[9:]))
async def test_states_records_indexes_reminders_and_runs_survive_an_upgrade_and_a_rollback(mongodb, tmp_path, commit):
    release = extract(commit, tmp_path / "release", "swimring")
    database = mongodb.new_database()

    @asynccontextmanager
    async def run_node(folder):
        shutil.copy(shop.__file__, folder / "shop.py")
        environ = environment() | ({"PYTHONPATH": str(release)} if folder == release else {})
        run = "run", "shop:services", "--paused", "--listen", "127.0.0.1:0", "--admin", "off"
        async with started(*run, "--storage", mongodb.url(database), cwd=folder, environ=environ) as node:
            yield await node.wait_address()
            node.signal(signal.SIGTERM)
            assert await node.wait_ended() == 0, node.said

    orders = []
    for folder in release, tmp_path, release:
        orders.append(order := f"order {len(orders)}")
        with trio.fail_after(HANGS):
            async with run_node(folder) as address, connect(address) as mesh:
                if len(orders) > 1:
                    assert await mesh.call(shop.count_found, "any", orders=len(orders) - 1) == len(CUSTOMERS)
                for customer in CUSTOMERS:
                    await mesh.call(shop.order, customer, order)
                    assert await mesh.call(shop.show, customer) == (shop.Wallet(len(orders), orders), orders)
                await shop.purchase.start(mesh, order)
                assert sorted([run_id async for run_id, _ in shop.purchases.runs(mesh, "running")]) == orders
                _, exported, _ = await swimring("state", "export", "wallets", "--join", address)
                assert exported.count('"charge"') == len(orders) * len(CUSTOMERS)
        # An interrupted repair of a torn dump leaves this field, which release 0.10 does not know.
        states = mongodb.client()[database].swimring_states
        states.update_many({"value": {"$exists": True}}, {"$set": {"stamps": [b"1"]}})
