"""The card of workflows in the dashboard, and the page of the ticket shop, in a real Chromium."""

import os
import signal
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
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
MIDDLE = """
const found = document.querySelector(arguments[0])
found.scrollIntoView({ block: "nearest" })
const { x, y, width, height } = found.getBoundingClientRect()
return [Math.round(x + width / 2), Math.round(y + height / 2)]
"""
BALANCER_FAILS_READS = """
const real = fetch
fetch = async (path, options) => options ? real(path, options) : new Response("", { status: 503 })
"""
BUTTONS = "return document.querySelectorAll('#holds button:enabled').length"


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


@asynccontextmanager
async def open_shop(port, folder):
    options = ("--port", str(port), "--admin", "off", "--storage", str(folder / "shop.sqlite"))
    async with started(*options, command=(sys.executable, "-m", "examples.shop"), cwd=EXAMPLES.parent) as shop:
        try:
            await shop.wait_said("The shop is open")
            yield
        finally:
            shop.signal(signal.SIGINT)
            with trio.CancelScope(shield=True):
                await shop.wait_ended()


async def test_a_buyer_gets_what_the_page_shows_in_each_window_and_sees_an_outage(tmp_path):
    async def wait_rows(*texts):
        for number, text in enumerate(texts, 1):
            await browser.until(SHOWS, f"#holds li:nth-child({number})", text)

    port = free_port()
    bank = httpx.AsyncClient(base_url=f"http://127.0.0.1:{port + 1}", trust_env=False)
    with trio.fail_after(2 * HANGS):
        async with open_browser() as browser, bank:
            async with open_shop(port, tmp_path):
                await browser.show(width=900)
                await browser.go(url := f"http://127.0.0.1:{port}/")
                await browser.run("document.getElementById('name').value = 'ada'")
                for button in "#login button", "#gift":
                    await browser.until(CLICK, button)
                await browser.until(SHOWS, "#wallet", "50.00")
                await browser.until(DOUBLE_CLICK, "#seats .free")
                await browser.run("document.querySelector('#seats :last-child').focus()")
                await wait_rows("A1: It is held")
                for number in 2, 3:
                    await browser.until(CLICK, "#seats .free")
                    await browser.until(SHOWS, f"#holds li:nth-child({number})", f"A{number}: It is held")
                assert await browser.run(ORDERS_SENT) == 3
                assert await browser.run("return document.activeElement.textContent") == "F10"

                # A second click at the same point buys nothing, and a seat that is being paid cannot be given back.
                await bank.post("/outage?down=true")
                await browser.click(*await browser.run(MIDDLE, "#holds .buy"))
                await browser.until(SHOWS, "#holds li", "A1: Your payment is under way")
                first, *_ = windows = [await browser.new_tab(in_new_window=True) for _ in range(3)]
                for window in windows:
                    await browser.switch_to(window)
                    await browser.go(url)
                    await wait_rows("A1: Your payment is under way", "A2: It is held", "A3: It is held")
                    assert await browser.run(BUTTONS) == 4
                await browser.switch_to(first)
                await browser.show(width=900)
                point = await browser.run(MIDDLE, "#holds .buy")
                await bank.post("/outage?down=false")
                await wait_rows("A1: It is yours.")
                await browser.click(*point)
                assert await browser.run(BUTTONS) == 4

                await browser.run("document.getElementById('card').value = 'tok_0002'")  # after the hold
                await browser.until(CLICK, "#holds li:nth-child(2) .buy")
                await browser.until(CLICK, "#holds li:nth-child(3) .give-back")
                results = "A1: It is yours.", "A2: The card was declined", "A3: You have given it back."
                await wait_rows(*results)
                await browser.reload()
                await wait_rows(*results)
                for place, text in ("#orders", "A1"), ("#seats .sold", "A1"), ("#wallet", "30.00"):
                    await browser.until(SHOWS, place, text)
                (tmp_path / "shop.png").write_bytes(await browser.picture())
                assert not await browser.run("return document.getElementById('trouble').textContent")

                await browser.run(BALANCER_FAILS_READS)
                await browser.until(CLICK, "#gift")
                await browser.until(SHOWS, "#trouble", "The shop does not answer")
                assert await browser.run("return document.getElementById('login').hidden")
                await browser.reload()
                await browser.until(SHOWS, "#wallet", "80.00")

            await browser.until(SHOWS, "#trouble", "The shop does not answer")
