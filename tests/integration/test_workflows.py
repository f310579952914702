"""Workflows on real processes and PostgreSQL, and the commands that operate them.

WORKFLOW_STEP_SECONDS=60 makes the steps of the roll last a minute.
"""

import itertools
import json
import os
import re
import signal
import sys
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import httpx
import pytest
import trio

from swimring import CallError, open_node
from swimring.client import connect
from tests.support.databases.fail_over import open_nodes, replicated, switch_over_under_load  # noqa: F401
from tests.support.recipes import workflow_service
from tests.support.recipes.workflow_service import add, fragile, noted, orders, pay, read_tries, services, transfer
from tests.support.recipes.workflow_shop import wait_stuck
from tests.support.suite.hanging import HANGS
from tests.support.suite.pytest_process import AS_MODEL, run_pytest
from tests.support.system.free_ports import free_port
from tests.support.system.processes import EXAMPLES, running, started, swimring, swimring_json

TARGET = f"{workflow_service.__file__}:services"
STEP_SECONDS = float(os.environ.get("WORKFLOW_STEP_SECONDS", "6"))


class Fleet:
    """Nodes in processes on one storage."""

    def __init__(self, stack, folder, options):
        self._stack, self._folder, self._options = stack, folder, options
        self.nodes, self.address = [], "127.0.0.1:1"

    async def add(self):
        options = (*self._options, "--name", f"n{len(self.nodes)}", "--join", self.address)
        node = await self._stack.enter_async_context(running(TARGET, *options, cwd=self._folder))
        self.address = await node.wait_address()
        self.nodes.append(node)
        return node

    async def kill_all(self):
        for node in self.nodes:
            node.signal(signal.SIGKILL)
        for node in self.nodes:
            await node.wait_ended()
        self.nodes, self.address = [], "127.0.0.1:1"


@asynccontextmanager
async def open_fleet(count, cluster, folder, *options, admin="off"):
    with trio.fail_after(HANGS + 3 * STEP_SECONDS):
        async with AsyncExitStack() as stack:
            fleet = Fleet(stack, folder, ("--cluster", cluster, "--admin", admin, *options))
            for _ in range(count):
                await fleet.add()
            yield fleet


async def check_books(caller, folder, acknowledged):
    """Wait for all runs, which have to have moved one cent each; return the attempt and process of their steps."""
    runs = {run_id async for run_id, _ in orders.runs(caller)}
    assert runs >= set(acknowledged)
    stored = {run_id: await transfer.result(caller, run_id) for run_id in runs}
    assert [await caller.call(add, wallet, 0) for wallet in ("payer", "payee")] == [-len(runs), len(runs)]
    tries = read_tries(folder)
    assert max(Counter(tries).values()) == 1
    assert [(run_id, attempt) for run_id, attempt in tries if attempt > stored[run_id][0]] == []
    return stored


async def test_runs_outlast_kill_9_of_all_nodes(cluster, tmp_path, postgres):
    numbers, acknowledged, enough = itertools.count(), [], trio.Event()

    async def buy(mesh):
        for number in numbers:
            await transfer.start(mesh, number, 0.3)
            acknowledged.append(str(number))
            if number % 4 == 0:
                await transfer.result(mesh, number)
            if number >= 40:
                enough.set()

    async with open_fleet(2, cluster, tmp_path, "--storage", postgres.url(postgres.new_database())) as fleet:
        async with connect(fleet.address) as mesh, trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(buy, mesh)
            await enough.wait()
            # The buyers move in waves, so there are moments in which none of their runs is in its step.
            await transfer.start(mesh, "cut", None)
            while ("cut", 1) not in read_tries(tmp_path):  # noqa: ASYNC110 - another process has no event
                await trio.sleep(0.02)
            nursery.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                await fleet.kill_all()
        for _ in range(2):
            await fleet.add()
        async with connect(fleet.address) as mesh:
            stored = await check_books(mesh, tmp_path, acknowledged)
    assert stored["cut"][0] > 1


async def test_long_steps_run_once_while_all_nodes_are_replaced(cluster, tmp_path, postgres):
    options = ("--storage", postgres.url(postgres.new_database()), "--hand-over-within", str(STEP_SECONDS + HANGS))
    async with open_fleet(2, cluster, tmp_path, *options) as fleet:
        old, runs = list(fleet.nodes), [str(number) for number in range(12)]
        async with connect(fleet.address) as mesh:
            for run_id in runs:
                await transfer.start(mesh, run_id, STEP_SECONDS)
            for run_id in runs:
                async with orders.watch(mesh, run_id) as statuses:
                    while not (await anext(statuses)).finished_steps:
                        pass
        await fleet.add()
        for node in old:
            node.signal(signal.SIGTERM)
        assert [await node.wait_ended() for node in old] == [0, 0]
        async with connect(fleet.address) as mesh:
            stored = await check_books(mesh, tmp_path, runs)
    assert {attempt for attempt, _ in stored.values()} == {1}
    assert {process for _, process in stored.values()} <= {node.process.pid for node in old}


async def test_runs_go_on_after_a_fail_over(replicated, tmp_path, monkeypatch):  # noqa: F811
    acknowledged = []

    async def work(node, number):
        with suppress(CallError):
            await transfer.start(node, number, 0.05)
            acknowledged.append(str(number))
            return await transfer.result(node, number)
        return False

    monkeypatch.chdir(tmp_path)
    async with open_nodes(2, *services, storage=replicated.url) as nodes:
        await switch_over_under_load(replicated, "crash", nodes, work, callers=6, rounds=3)
        await check_books(nodes[0], tmp_path, acknowledged)


async def test_the_commands_show_stuck_runs_and_get_them_going(cluster, tmp_path):
    async with open_fleet(1, cluster, tmp_path, admin="127.0.0.1:0") as fleet, connect(fleet.address) as mesh:
        where = ("--join", fleet.address)
        for run_id in "abc":
            await pay.start(mesh, run_id)
            await wait_stuck(fragile, mesh, run_id)

        url = (await fleet.nodes[0].wait_said("can be watched at")).split()[-1]
        async with httpx.AsyncClient(base_url=url, trust_env=False, timeout=None) as admin:
            shown = {one["service"]: one for one in (await admin.get("/api/cluster")).json()["workflows"]}
        assert shown["fragile"]["counts"] == {"running": 0, "stuck": 3, "done": 0, "failed": 0, "cancelled": 0}
        assert [one["id"] for one in shown["fragile"]["stuck"]] == ["c", "b", "a"]

        status, out, err = await swimring("workflows", "list", "fragile", "--status", "stuck", "--limit", "2", *where)
        assert (status, [line.split()[:2] for line in out.splitlines()[1:]]) == (0, [["c", "stuck"], ["b", "stuck"]])
        assert "more than 2 runs" in err
        assert await swimring_json("workflows", "list", "fragile", *where)
        _, out, _ = await swimring("workflows", "show", "fragile", "a", *where)
        assert "a is stuck: step charge has failed once: ConnectionError" in out
        assert "number 1 has the idempotency key" in out
        assert (await swimring("workflows", "resolve", "fragile", "a", "1", "--result", "much", *where))[0] == 2
        await swimring_json("workflows", "resolve", "fragile", "a", "1", "--result", "1.10", *where)
        assert str(await pay.result(mesh, "a")) == "1.10"
        await swimring_json("workflows", "resolve", "fragile", "b", "charge", "--error", "Declined", *where)
        with pytest.raises(workflow_service.Declined):
            await pay.result(mesh, "b")
        assert json.loads((await swimring("workflows", "retry", "fragile", "c", "--json", *where))[1])["status"]
        await wait_stuck(fragile, mesh, "c")
        assert (await swimring_json("workflows", "show", "fragile", "c", *where))["steps"][0]["tries"] == 2
        assert (await swimring("workflows", "cancel", "fragile", "c", *where))[0] == 1  # it stays stuck
        assert (await swimring_json("workflows", "cancel", "fragile", "c", "--force", *where))["status"] == "cancelled"

        for command in "list none", "show fragile z", "retry fragile a", "resolve fragile a 1 --again":
            status, out, err = await swimring("workflows", *command.split(), "--within", "2", *where)
            assert (status, out, len(err.splitlines())) == (1, "", 1), err


async def test_a_run_is_cancelled_and_deleted_by_the_id_that_is_listed(cluster, tmp_path):
    async with open_fleet(1, cluster, tmp_path) as fleet, connect(fleet.address) as mesh:
        where = ("--join", fleet.address)
        await pay.start(mesh, "-a\nb")
        await wait_stuck(fragile, mesh, "-a\nb")
        _, out, _ = await swimring("workflows", "list", "fragile", "--status", "stuck", *where)
        listed = re.search(r"\n(\S+) +stuck +pay +\S+ \d\d:\d\d:\d\d[+-]\d\d:\d\d ", out)[1]
        await noted.send(mesh, "-a\nb", "hurry")
        await fragile.cancel(mesh, "-a\nb")
        _, out, _ = await swimring("workflows", "show", "fragile", listed, *where)
        assert f"{listed} is stuck (unread signals: 1; cancellation requested)" in out
        assert (await swimring("workflows", "delete", "fragile", listed, *where))[0] == 1  # it has not ended
        assert (await swimring_json("workflows", "cancel", "fragile", listed, "--force", *where))["id"] == "-a\nb"
        assert (await swimring_json("workflows", "delete", "fragile", listed, *where))["deleted"]
        assert (await swimring("workflows", "delete", "fragile", listed, *where))[:2] == (
            0,
            f"there is no run {listed}\n",
        )


async def test_the_example_starts_its_bank_and_sells_a_ticket(cluster, tmp_path):
    port = free_port()  # the bank has the next one
    options = ("--port", str(port), "--admin", "off", "--storage", str(tmp_path / "shop.sqlite"))
    command = (sys.executable, "-m", "examples.shop")
    with trio.fail_after(HANGS):
        async with (
            open_node(cluster=cluster),  # it answers on a default port before the nodes of the shop do
            started(*options, command=command, cwd=EXAMPLES.parent) as shop,
            httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=None) as browser,
        ):
            try:
                await shop.wait_said("The shop is open")
                for path, fields in {
                    "/login?name=ada": None,
                    "/gift": None,
                    "/api/orders/purchase?key=o1": {"event": "concert", "seat": "A7"},
                    "/api/orders/confirmed?key=o1": {"value": "tok_4242"},
                    "/api/orders/purchase.result?key=o1": {},
                }.items():
                    answer = (await browser.post(path, json=fields)).raise_for_status()
                [ticket] = (await browser.get("/my-orders")).json()
                assert (ticket["seat"], ticket["receipt"]) == ("A7", answer.json()["receipt"])
                assert (await browser.get("/wallet")).json() == 3_000
            finally:
                shop.signal(signal.SIGINT)
                with trio.CancelScope(shield=True):
                    assert await shop.wait_ended() == 0, shop.said


def test_the_chaos_test_of_the_example_passes():
    status, output = run_pytest(EXAMPLES.parent, *AS_MODEL, "examples/shop")
    assert status == 0, output
