"""Incidents of examples/shop in a real Chromium: each is on the first screen, and three clicks lead to its cause.

The tests also check the looks of each view, and leave a screenshot of a faulty one in their temporary folder.
With ``SCREENSHOTS=1`` in the environment, they leave those of all views.
"""

import os
import re
import signal
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import httpx
import pytest
import trio

from examples.shop import services as shop
from swimring import CallError
from swimring.client import connect
from swimring.tracing import Trace, use_trace
from tests.support.databases.postgres_server import run_postgres
from tests.support.monitoring.dashboard_cluster import TOKEN
from tests.support.monitoring.on_call import OnCall
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import started
from tests.support.web.webdriver import open_browser

MARKUP = "<img src=x onerror=\"document.title='hit'\">"
READS = "return performance.getEntriesByType('resource').map((entry) => entry.name)"


@asynccontextmanager
async def open_shop(folder, *, storage=None, options_of_birch=()):
    """Run the shop on two nodes. Yield a client, the engineer at the dashboard of amber, and the process of birch."""
    token = folder / "token"
    token.touch(mode=0o600)
    token.write_text(TOKEN)
    command = ["run", "tests.support.monitoring.troubled_shop:services", "--cluster", "shop"]
    command += ["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--storage", storage or str(folder / "shop.db")]
    with trio.fail_after(HANGS):
        async with AsyncExitStack() as stack:
            options = "--name", "amber", "--join", "127.0.0.1:1", "--admin-inspect", "--admin-token-file", str(token)
            amber = await stack.enter_async_context(started(*command, *options, cwd=folder))
            address = await amber.wait_address()
            options = "--name", "birch", "--join", address, *options_of_birch
            birch = await stack.enter_async_context(started(*command, *options, cwd=folder))
            browser = await stack.enter_async_context(open_browser())
            await birch.wait_address()
            mesh = await stack.enter_async_context(connect(address))
            await mesh.wait_ring("events", nodes=2)
            await mesh.call(shop.create, "concert", cents=2_000, rows=1, columns=3)
            await browser.show(width=1440)
            await browser.go((await amber.wait_said("can be watched at")).split()[-1])
            yield mesh, OnCall(browser, folder), birch
            assert [each for each in await browser.complaints() if "/api/inspect" not in each] == []
            assert TOKEN not in "".join([*await browser.run(READS), await browser.run("return location.href")])


@asynccontextmanager
async def calling(mesh, message, *, callers=1, pause=0.5):
    """Repeat a call while the block runs, so that the incident lasts however slow the machine is."""

    async def repeat():
        while True:
            trace = Trace.read(f"00-{os.urandom(16).hex()}-{os.urandom(8).hex()}-01")
            with suppress(CallError, shop.TooPoor), use_trace(trace):
                await mesh.request(message)
            await trio.sleep(pause)

    async with trio.open_nursery() as nursery:
        for _ in range(callers):
            nursery.start_soon(repeat)
        yield
        nursery.cancel_scope.cancel()


async def test_declared_errors_are_not_red_and_a_dead_node_is(tmp_path):
    async with open_shop(tmp_path) as (mesh, engineer, birch):
        await shop.purchase.start(mesh, "order-1", "concert", "Z9", "ada")
        with pytest.raises(shop.SeatTaken):
            await shop.purchase.result(mesh, "order-1")
        await engineer.sees("#traffic", "SeatTaken")
        await engineer.sees("#workflows [data-label=Failed]", "1")
        assert (
            await engineer.browser.run("return document.querySelector('.bad, [data-verdict=bad]')?.outerHTML") is None
        )

        await engineer.clicks("#members a", "birch")
        await engineer.enters_token()
        await engineer.sees("#connections", "amber")
        await engineer.sees("#tasks", "(nursery)")
        await engineer.checks_looks("node")
        for view, panel in ("nodes", "#trips-card"), ("keys", "#storages"):
            await engineer.clicks(f"[data-tab={view}]")
            await engineer.sees(panel)
            await engineer.checks_looks(view)

        await engineer.opens("#/overview")
        birch.signal(signal.SIGKILL)
        await engineer.is_alerted("dead", "bad", "birch")
        await engineer.clicks("[data-check=dead] a")
        await engineer.sees("#events", "birch is dead")
        await engineer.sees("#commands", "swimring evict birch")


async def test_a_handler_that_raises_leads_to_its_line_and_back(tmp_path):
    message = {"ns": "wallets", "cmd": "redeem", "key": MARKUP + "x" * 100, "voucher": MARKUP}
    async with open_shop(tmp_path) as (mesh, engineer, _), calling(mesh, message, pause=2):
        await engineer.is_alerted("faults", "bad", "wallets redeem")
        await engineer.clicks("[data-check=faults] a", "redeem")
        row = await engineer.sees("#faults tbody tr", "RuntimeError")
        assert re.search(r"redeem \(troubled_shop.py:\d+\).*[0-9a-f]{32}", row, re.DOTALL)
        assert message["key"] in row
        assert "called by client-" in row
        assert "vouchers" not in row
        await engineer.enters_token("wrong")
        await engineer.sees(".locked [role=alert]", "token")
        await engineer.enters_token()
        await engineer.sees("#faults", f"lacks {MARKUP}")
        await engineer.checks_looks("handler")

        await engineer.clicks("#faults .key a")
        await engineer.sees("#state")
        await engineer.browser.run("history.back()")
        await engineer.sees("#faults", "vouchers")
        await engineer.browser.reload()  # it keeps the view, and forgets the token
        assert "vouchers" not in await engineer.sees("#faults", "RuntimeError")
        await engineer.browser.run("history.back()")
        await engineer.is_alerted("faults", "bad", "wallets redeem")


async def test_a_hot_key_leads_to_the_line_that_holds_its_turn(tmp_path):
    async with open_shop(tmp_path) as (mesh, engineer, _):
        await mesh.request({"ns": "events", "cmd": "announce", "key": "concert", "text": MARKUP})
        async with calling(mesh, {"ns": "events", "cmd": "reprice", "key": "concert"}, callers=8, pause=0):
            await engineer.is_alerted("wait", "warn", "key concert of events")
            await engineer.clicks("[data-check=wait] a", "events reprice")
            await engineer.sees("#slowest .verdict[data-phase=wait]")
            await engineer.clicks("#slowest .key a", "concert")
            await engineer.enters_token()
            await engineer.sees("#state", "<img src=x")
            while "troubled_shop.py" not in await engineer.sees("#turn", "holds the turn"):  # it was in its commit
                await engineer.browser.run("document.getElementById('refresh').click()")
                await engineer.sees("#read-at", "read at")
        await engineer.sees("#reminders", "doors")
        await engineer.sees("#commands", "swimring state restart events concert")
        reads = [url for url in await engineer.browser.run(READS) if "/api/key?" in url]
        await engineer.checks_looks("key")
        assert [url for url in await engineer.browser.run(READS) if "/api/key?" in url] == reads


async def test_a_failed_run_leads_to_its_error_and_its_steps(tmp_path):
    async with open_shop(tmp_path) as (mesh, engineer, _):
        await shop.purchase.start(mesh, "order-1", "concert", "Z9", "ada")
        with pytest.raises(shop.SeatTaken):
            await shop.purchase.result(mesh, "order-1")
        await mesh.request({"ns": "orders", "cmd": "refund", "key": "refund 7", "customer": "ada", "currency": MARKUP})
        await engineer.is_alerted("failed", "bad", "1 of refund")
        await engineer.clicks("[data-check=failed] a")
        await engineer.enters_token()
        assert "order-1" not in await engineer.sees("#faults", "refund 7")
        await engineer.sees("#runs", "order-1")
        await engineer.checks_looks("workflows")
        await engineer.clicks("#faults a", "refund 7")
        await engineer.sees("#problem", f"no rate for {MARKUP} (raised at troubled_shop.py:")
        assert await engineer.sees("#steps tbody tr:nth-child(2) [data-label=Tries]") == "2"
        await engineer.sees("#commands", "swimring workflows retry orders 'refund 7'")
        await engineer.checks_looks("run")


async def test_a_failing_route_of_another_node_is_named_and_has_a_row_under_traffic(tmp_path):
    address = f"127.0.0.1:{free_port()}"
    options = "--http", address, "--web", "tests.support.monitoring.web_requests:web"
    async with open_shop(tmp_path, options_of_birch=options) as (_, engineer, _):
        async with httpx.AsyncClient(trust_env=False, headers={"Connection": "close"}) as visitor:
            for status in 200, 404, 503, 503, 503, 503:
                await visitor.get(f"http://{address}/price/MARK-path?status={status}")
        await engineer.is_alerted("web", "bad", "GET /price/{item}")
        assert await engineer.sees("#routes .bad") == "4"
        assert "MARK" not in await engineer.sees("body")
        await engineer.checks_looks("web")


SLOW_WRITES = """
CREATE FUNCTION dawdle() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.6); RETURN NEW; END';
CREATE TRIGGER dawdle BEFORE UPDATE ON swimring_states FOR EACH ROW EXECUTE FUNCTION dawdle()
"""


async def test_a_slow_commit_and_then_a_dead_database_are_named(tmp_path):
    with run_postgres(syncs=False) as postgres:
        async with open_shop(tmp_path, storage=postgres.url()) as (mesh, engineer, _):
            await mesh.call(shop.credit, "ada", 1)
            postgres.execute(SLOW_WRITES)
            async with calling(mesh, {"ns": "wallets", "cmd": "credit", "key": "ada", "cents": 1}):
                await engineer.is_alerted("commit", "warn", "wallets credit")
                await engineer.clicks("[data-check=commit] a", "wallets credit")
                await engineer.sees("#slowest .phase-names b[data-phase=commit]")

                await engineer.opens("#/overview")
                postgres.crash()
                await engineer.is_alerted("storage", "bad", "connection")
                await engineer.checks_looks("overview")
