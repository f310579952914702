"""A cluster with certificates is rolled from the previous release to an enforced access file and back, under load."""

import signal
import subprocess
import sys
from functools import partial

import pytest
import trio

from swimring.client import connect
from tests.compatibility.conftest import ROOT
from tests.support.access.access_teams import ACCESS, SECRET, teams  # noqa: F401 - a fixture
from tests.support.system.processes import Running, environment

pytestmark = pytest.mark.release

APP = """
from swimring import Request, Service

inventory, orders = Service("inventory"), Service("orders")
stock = inventory.own_keys(int, replicas=1)

@inventory.on("put", once=True)
async def put(request: Request) -> int:
    stock.of(request).state += 1
    return stock.of(request).state

@inventory.on("wipe", idempotent=True)
async def wipe(request: Request) -> None:
    pass

@orders.on("place")  # not idempotent: a lost call fails
async def place(request: Request) -> int:
    return await request.node.call(put, request.key)
"""


async def test_no_call_fails_while_a_cluster_is_rolled_to_enforced_rules_and_back(teams, previous, tmp_path):  # noqa: F811
    counts, addresses = [0] * 20, ["127.0.0.1:1"]
    (tmp_path / "app.py").write_text(APP)
    teams.write("enforce = false\n" + ACCESS)

    async def start(team, name, *, is_old):
        tls = teams.unchecked(team) if is_old else teams[team]
        files = {f"SWIMRING_TLS_{one.upper()}": getattr(tls, one) for one in ("cert", "key", "ca", "access")}
        environ = {**environment(), "PYTHONPATH": previous if is_old else ROOT, "SWIMRING_SECRET": SECRET, **files}
        options = ["--cluster", "shop", "--name", name, "--listen", "127.0.0.1:0", "--join", addresses[-1]]
        run = partial(
            trio.run_process,
            [sys.executable, "-m", "swimring", "run", f"app:{team}", *options],
            env={name: str(value) for name, value in environ.items() if value is not None},
            cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False,
        )  # fmt: skip
        node = Running(await nursery.start(run))
        nursery.start_soon(node.listen)
        addresses.append(await node.wait_address())
        return node

    async def replace(old, team, name, *, is_old=False):
        new = await start(team, name, is_old=is_old)
        while not any(one.name == name and one.metadata.serving_state.share for one in mesh.members):
            await next_round()
        old.signal(signal.SIGTERM)
        assert await old.wait_ended() == 0, old.said
        await next_round()
        return new

    async def load():
        while True:
            for number in range(len(counts)):
                counts[number] += 1
                assert await mesh.request({"ns": "orders", "cmd": "place", "key": f"k{number}"}) == counts[number]
                await trio.sleep(0.01)
            rounds.unpark_all()

    async def next_round():
        await rounds.park()

    async def refused():
        found = 0
        for number in range(len(counts)):
            try:
                await mesh.request({"ns": "inventory", "cmd": "wipe", "key": f"k{number}"}, idempotent=True)
            except PermissionError:
                found += 1
        return found

    rounds = trio.lowlevel.ParkingLot()
    async with trio.open_nursery() as nursery:
        stock = [await start("inventory", f"old{number}", is_old=True) for number in range(2)]
        sales = await start("orders", "old2", is_old=True)
        async with connect(addresses[-1], secret=SECRET, tls=teams.unchecked("batch")) as mesh:
            await mesh.wait_ring("inventory", nodes=2)
            async with trio.open_nursery() as loading:
                loading.start_soon(load)
                stock = [await replace(old, "inventory", f"new{number}") for number, old in enumerate(stock)]
                sales = await replace(sales, "orders", "new2")
                assert await refused() == 0
                await stock[0].wait_said("batch may not call inventory/wipe")
                teams.write(ACCESS)
                for node in (*stock, sales):
                    node.signal(signal.SIGHUP)
                    await node.wait_said("the access file has changed")
                assert await refused() == len(counts)
                await replace(stock[0], "inventory", "back", is_old=True)
                assert 0 < await refused() < len(counts), "a node without the file serves every certificate"
                await next_round()
                loading.cancel_scope.cancel()
        nursery.cancel_scope.cancel()
