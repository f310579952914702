"""The card of workflows in the dashboard, and the page of the ticket shop, in a real Chromium."""

import os
import signal
import sys
from pathlib import Path

import trio

from swimring.client import connect
from tests.support.recipes import workflow_service
from tests.support.recipes.workflow_shop import wait_stuck
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import EXAMPLES, running, started
from tests.support.web.webdriver import open_browser

AUDIT = (Path(__file__).parent / "auditing.js").read_text()
SHOWS = "const found = document.querySelector(arguments[0]); return found?.innerText.includes(arguments[1])"
CLICK = "const found = document.querySelector(arguments[0]); return found?.checkVisibility() && (found.click(), true)"
DOUBLE_CLICK = CLICK.replace("found.click()", "found.click(), found.click()")
ORDERS_SENT = "return performance.getEntriesByType('resource').filter(({ name }) => name.includes('purchase?')).length"


async def test_the_dashboard_counts_runs_and_shows_the_cause_of_a_stuck_one_as_text(tmp_path):
    options = ("--cluster", f"flows-{os.getpid()}", "--admin", "127.0.0.1:0", "--join", "127.0.0.1:1")
    with trio.fail_after(HANGS):
        async with (
            running(f"{workflow_service.__file__}:services", *options, cwd=tmp_path) as node,
            connect(await node.wait_address()) as mesh,
            open_browser() as browser,
        ):
            await workflow_service.pay.start(mesh, "order 7")
            await wait_stuck(workflow_service.fragile, mesh, "order 7")
            await workflow_service.noted.send(mesh, "order 7", "hurry")
            await workflow_service.fragile.cancel(mesh, "order 7")
            await browser.show(width=1280)
            await browser.go((await node.wait_said("can be watched at")).split()[-1])
            await browser.until(SHOWS, "#stuck tbody", "the bank is <b>down</b>")
            await browser.until(SHOWS, "#stuck td.num", "1")
            await browser.until(SHOWS, "#stuck tbody", "requested")
            await browser.until(SHOWS, "#workflows td.bad", "1")
            (tmp_path / "dashboard.png").write_bytes(await browser.picture())
            assert await browser.run(AUDIT) == []


async def test_a_buyer_sees_each_hold_after_a_double_click_and_a_reload_and_each_result_has_its_words(tmp_path):
    port = free_port()
    options = ("--port", str(port), "--admin", "off", "--storage", str(tmp_path / "shop.sqlite"))
    with trio.fail_after(2 * HANGS):
        async with (
            started(*options, command=(sys.executable, "-m", "examples.shop"), cwd=EXAMPLES.parent) as shop,
            open_browser() as browser,
        ):
            try:
                await shop.wait_said("The shop is open")
                await browser.go(f"http://127.0.0.1:{port}/")
                await browser.run("document.getElementById('name').value = 'ada'")
                for button in "#login button", "#gift":
                    await browser.until(CLICK, button)
                await browser.until(SHOWS, "#wallet", "50.00")
                await browser.until(DOUBLE_CLICK, "#seats .free")
                await browser.until(SHOWS, "#progress", "A1 is held")
                await browser.until(SHOWS, "#seats .held", "A1")
                await browser.until(CLICK, "#seats .free")
                await browser.until(SHOWS, "#progress", "A2 is held")
                assert await browser.run(ORDERS_SENT) == 2
                await browser.run("sessionStorage.clear()")
                await browser.go(f"http://127.0.0.1:{port}/")
                await browser.until(SHOWS, "#holds li:nth-child(2)", "A2 is held for you")
                await browser.until(CLICK, "#holds li:nth-child(2) .give-back")
                await browser.until(SHOWS, "#progress", "A2: You have given it back.")
                await browser.until(CLICK, "#holds .buy")
                await browser.until(SHOWS, "#progress", "A1: It is yours.")
                await browser.until("return !document.querySelector('#holds li')")
                await browser.run("document.getElementById('card').value = 'tok_0002'")
                await browser.until(CLICK, "#seats .free")
                await browser.until(CLICK, "#holds .buy")
                await browser.until(SHOWS, "#progress", "A2: The card was declined")
                for place, text in ("#orders", "A1"), ("#seats .sold", "A1"), ("#wallet", "30.00"):
                    await browser.until(SHOWS, place, text)
                (tmp_path / "shop.png").write_bytes(await browser.picture())
            finally:
                shop.signal(signal.SIGINT)
                with trio.CancelScope(shield=True):
                    await shop.wait_ended()
