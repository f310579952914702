"""The transfer of "Calls between keys" on three processes with PostgreSQL, through a roll and a ``kill -9``."""

import importlib
import sys

import pytest
import trio

from swimring.testing import open_real_cluster
from tests.support.databases.tcp_postgres import tcp_postgres  # noqa: F401 - a fixture
from tests.support.simulation.ordinary_day import Day
from tests.support.suite.hanging import HANGS
from tests.support.suite.page_programs import code_of

USERS = [f"user{number}" for number in range(20)]


@pytest.fixture
def wallets(tmp_path, monkeypatch):
    (tmp_path / "wallets_of_the_guide.py").write_text(code_of("guide/between-keys.md", "# wallets.py"))
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("wallets_of_the_guide")
    del sys.modules["wallets_of_the_guide"]


@pytest.mark.costly
async def test_transfers_in_both_directions_keep_the_sum_exact(wallets, tcp_postgres, seed):  # noqa: F811
    async def pay(visit):
        await day.node.call(wallets.pay, visit.user, visit.friend, day.dice.randint(1, 30))

    async def read_wallets():
        return [await day.node.call(wallets.show, user) for user in USERS]

    async with open_real_cluster(storage=tcp_postgres.url(), seed=seed) as cluster:
        servers = await cluster.start(3, wallets.app)
        await cluster.settled()
        day = Day(cluster, servers[0].node, servers, USERS)  # that node is the member in the process of the test
        await day.run(pay, rate=20, may_raise=ValueError, give_up_within=0.01, evening=0)
        with trio.fail_after(2 * HANGS):
            while sum(one.coins for one in await read_wallets()) != 100 * len(USERS):  # noqa: ASYNC110 - no stream
                await trio.sleep(0.5)
        coins = [wallet.coins for wallet in await read_wallets()]
    assert set(coins) != {100}
    assert {one + other for one, other in zip(coins[::2], coins[1::2], strict=True)} == {200}
