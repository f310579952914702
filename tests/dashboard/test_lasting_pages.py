"""A dashboard that stays open tells the truth: beside other tabs, and when its node hangs or is replaced."""

import signal
from contextlib import asynccontextmanager

import trio

from tests.support.monitoring.dashboard_cluster import SHOP, TOKEN, shops
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import running
from tests.support.web.webdriver import open_browser

SHOWS = "return document.getElementById(arguments[0]).textContent.includes(arguments[1])"
FIRST_EVENT = "return document.querySelector('#timeline li:last-child time')?.dateTime"


@asynccontextmanager
async def one_node(folder):
    with trio.fail_after(HANGS):
        async with shops(f"lasting-{free_port()}", folder, "a") as cluster, open_browser() as browser:
            yield cluster.nodes["node-a"], cluster.urls["node-a"], browser


async def test_the_page_of_a_hung_node_says_that_its_figures_are_old_until_a_report_comes(tmp_path):
    async with one_node(tmp_path) as (node, url, browser):
        await browser.go(url)
        await browser.until(SHOWS, "all-well", "All is well")
        node.signal(signal.SIGSTOP)
        try:
            await browser.until(SHOWS, "all-well", "the figures below are old")
            assert await browser.run(SHOWS, "link", "no answer")
        finally:
            node.signal(signal.SIGCONT)
        await browser.until(SHOWS, "link", "live")
        assert not await browser.run(SHOWS, "all-well", "are old")


async def test_the_seventh_tab_shows_a_shared_link_and_sends_its_order_and_the_first_catches_up(tmp_path):
    async with one_node(tmp_path) as (_, url, browser):
        tabs = []
        for _ in range(7):
            tabs.append(await browser.new_tab())
            await browser.go(f"{url}#/node?name=node-a")
            await browser.until(SHOWS, "read-at", "read at")
            assert not await browser.run(SHOWS, "detail", "cannot be read")
        await browser.run("document.querySelector('[data-order=cordon]').click()")
        await browser.run("document.getElementById('token').value = arguments[0]", TOKEN)
        await browser.run("document.getElementById('order-do').click()")
        await browser.until(SHOWS, "members", "cordoned")
        await browser.switch_to(tabs[0])
        await browser.until(SHOWS, "timeline", "cordon")


async def test_the_time_line_shows_the_events_of_the_process_that_has_replaced_its_node():
    admin = f"127.0.0.1:{free_port()}"
    options = "--cluster", f"lasting-{free_port()}", "--expect", "1", "--admin", admin
    with trio.fail_after(HANGS):
        async with open_browser() as browser:
            async with running(SHOP, *options, "--name", "old") as old:
                await old.wait_said("can be watched at")
                await browser.go(f"http://{admin}/")
                of_old = await browser.until(FIRST_EVENT)
            async with running(SHOP, *options, "--name", "new"):
                await browser.until(SHOWS, "seen-by", "new")
                assert await browser.until(FIRST_EVENT) > of_old
