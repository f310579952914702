"""The page in a real Chromium, served by real processes: `nox -s dashboard`."""

from __future__ import annotations

import os
import re
import signal
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import trio

from swimring import Blocked
from tests.support.monitoring.dashboard_cluster import TOKEN, customers, shops
from tests.support.monitoring.dashboard_service import closed, read
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import EXAMPLES, HELLO, running, started, swimring_json
from tests.support.web.webdriver import ENTER, ESCAPE, RIGHT, TAB, Browser, open_browser

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from swimring.node import Node
    from tests.support.monitoring.dashboard_cluster import Cluster

AUDIT = (Path(__file__).parent / "auditing.js").read_text()
ORDER_TEXT = "return document.getElementById('order-text').textContent"
NOTE_ANIMATION = "document.getElementById('ring').onanimationstart = (event) => window.animation = event.animationName"
READY = """
const members = document.querySelectorAll("#members tbody tr");
return members.length === arguments[0] && document.querySelector("#traffic tbody tr");
"""
SETTLED = """
const there = innerWidth === arguments[0] && matchMedia(`(prefers-color-scheme: ${arguments[1]})`).matches;
window.settled = there ? (window.settled || 0) + 1 : 0;
if (window.settled < 5) return false;
window.settled = 0;
return true;
"""
DRAWN = """
return document.querySelector("#running .call") && !document.querySelector("#trips-empty:not([hidden])")
"""
MISSED = """
return controls().filter((each) => atFirst.has(each) && !reached.has(each)).map((each) => each.outerHTML)
"""
REDRAW = """
return Promise.all(["panels", "findings"].map((name) => import(new URL(`${name}.js`, document.scripts[0].src))))
  .then(([{ showLoad }, { drawFindings }]) => {
    const links = () => [...document.querySelectorAll("#load [data-label=Subject] a")];
    const load = ["handler add", "node n1", "key 'ada'", "caller n2"]
      .map((subject) => ({ service: "shop", subject, calls: 1, on: {} }));
    showLoad({ load });
    links()[1].focus();
    showLoad({ load: load.toReversed() });
    const cases = [..."abcd"].map((name) => ({ found: "", subjects: [{ name, link: { view: "node", name } }] }));
    const list = drawFindings(document.getElementById("findings"), [{ cases }]);
    list.querySelector("a").focus();
    drawFindings(list, [{ cases: cases.toReversed() }]);
    return [links().map((each) => each.hash), document.activeElement.hash];
  });
"""
TYPE = """
const field = document.getElementById("key");
field.value = arguments[0];
field.dispatchEvent(new Event("input"));
"""
MARK = """
window.controls = () => [...document.querySelectorAll("a, button, input, select, [tabindex='0']")]
  .filter((each) => !each.disabled && each.checkVisibility() && each.getClientRects().length && !each.closest("dialog"))
window.atFirst = new Set(controls());  // a later one may appear behind the focus
window.reached = new Set();
document.addEventListener("focusin", (event) => reached.add(event.target));
"""
FOCUSED = """
const each = document.activeElement, style = getComputedStyle(each);
const labels = each.labels ? [...each.labels].map((label) => label.textContent) : [];
return {
  what: `${each.tagName} ${each.id} ${each.getAttribute("class")}`,
  name: [each.getAttribute("aria-label"), each.title, each.textContent, ...labels].find((text) => text?.trim()) || "",
  visible: style.outlineStyle !== "none" || each.closest("svg") !== null && parseFloat(style.strokeWidth) > 0.5,
  gone: ![...reached].at(-1).isConnected,
  end: each === document.body,
}
"""


@asynccontextmanager
async def opened(folder: Path, names: str = "abc", pause: float = 0.1) -> AsyncIterator[tuple[Cluster, Node, Browser]]:
    """Run a cluster under load, and open the dashboard of its first node."""
    name = f"dash-{folder.name}-{os.getpid()}"
    with trio.fail_after(HANGS):
        async with (
            shops(name, folder, names) as cluster,
            customers(cluster, name, pause) as node,
            open_browser() as browser,
        ):
            await browser.show(width=1400)
            await browser.go(cluster.urls["node-a"])
            await browser.until(READY, len(names) + 1)
            yield cluster, node, browser
            assert [each for each in await browser.complaints() if "/api/orders/" not in each] == []


async def click(browser: Browser, selector: str) -> None:
    await browser.run("document.querySelector(arguments[0]).click()", selector)


async def test_draining_a_node_from_the_page_changes_ring_and_time_line(tmp_path: Path) -> None:
    async with opened(tmp_path) as (cluster, _, browser):
        assert await browser.run("return document.getElementById('ring').dataset.moved") is None
        await browser.run(NOTE_ANIMATION)
        await click(browser, "[aria-label='drain node-b']")
        await browser.run("document.getElementById('token').value = 'wrong'")
        await click(browser, "#order-do")
        assert await browser.until("return document.getElementById('order-error').textContent") == "wrong token"
        await browser.run("document.getElementById('token').value = arguments[0]", TOKEN)
        await click(browser, "#order-do")
        await browser.until("return window.animation === 'moving'")
        await browser.until("return !document.getElementById('order').open")
        await browser.until("return document.querySelector('#members [data-key=node-b] .state.left')")
        legend = "return [...document.querySelectorAll('#legend li')].map((each) => each.dataset.key).join()"
        assert await browser.run(legend) == "node-a,node-c"
        moved = float(await browser.run("return document.getElementById('ring').dataset.moved"))
        assert 0.15 < moved < 0.6
        assert "node-b → node-" in await browser.run("return document.querySelector('#moves li').textContent")
        kinds = "[...document.querySelectorAll('#timeline .kind')].map((each) => each.textContent)"
        for kind in "drain", "left", "ring", "took":  # the time-line comes after the members
            await browser.until(f"return {kinds}.includes(arguments[0])", kind)
        assert await cluster.nodes["node-b"].wait_ended() == 0
        await browser.until("return !document.querySelector('#ring .moving')")


async def test_the_page_shows_a_killed_node_as_dead_its_keys_as_moved_and_a_lost_connection(
    tmp_path: Path,
) -> None:
    async with opened(tmp_path) as (cluster, _, browser):
        cluster.nodes["node-c"].signal(signal.SIGKILL)
        await browser.until("return document.querySelector('#members [data-key=node-c] .state.dead')")
        await browser.until("return document.getElementById('ring').dataset.moves")
        shares = await browser.run(
            "return [...document.querySelectorAll('#legend .num')].map((each) => parseFloat(each.textContent))"
        )
        assert len(shares) == 2
        assert sum(shares) == pytest.approx(100, abs=0.2)
        # The contrast of dead members has to suffice, too.
        assert await browser.run(AUDIT) == []
        await check_eviction_of_the_dead_node(browser)
        assert await browser.complaints() == []

        cluster.nodes["node-a"].signal(signal.SIGKILL)
        await browser.until("return document.getElementById('link').dataset.state === 'lost'")
        await click(browser, "[data-tab=nodes]")
        assert await browser.run("return document.querySelector('#members [data-key=node-a] .state.unknown') !== null")
        assert await browser.run("return document.querySelectorAll('#members .state.alive').length") == 0
        assert (
            await browser.run("return document.getElementById('tile-members-more').textContent") == "3 unknown, 1 dead"
        )
        assert await browser.run(AUDIT) == []
        await browser.go("about:blank")  # the page would go on reconnecting, and each attempt is a complaint
        complaints = await browser.complaints()
        assert all("/api/events" in each for each in complaints)


async def check_eviction_of_the_dead_node(browser: Browser) -> None:
    button = "document.querySelector(\"[aria-label='evict node-c']\")"
    await click(browser, "[data-tab=nodes]")
    await browser.until(f"return {button}.checkVisibility()")
    await browser.run(f"{button}.focus()")
    await browser.press(ENTER)
    assert "is dead already" in await browser.run(ORDER_TEXT)
    await browser.run("document.getElementById('token').focus()")
    await browser.press(*TOKEN, ENTER)
    await browser.until(f"return {button}.hidden")
    await browser.until("return !document.getElementById('order').open")
    assert await browser.run("return document.activeElement.textContent") == "node-c"


async def test_an_order_says_that_calls_will_fail_only_if_its_node_is_the_last(tmp_path: Path) -> None:
    async with opened(tmp_path, "ab") as (_, _, browser):
        await click(browser, "[aria-label='cordon node-b']")
        assert "will fail" not in await browser.run(ORDER_TEXT)
        await browser.run("document.getElementById('token').value = 'x'")
        await browser.run("document.getElementById('order-do').focus()")
        await browser.press(ENTER)
        await browser.until("return document.getElementById('order-error').textContent === 'wrong token'")
        assert await browser.run("return document.activeElement.id") == "token"
        await browser.run("document.getElementById('token').value = arguments[0]", TOKEN)
        await browser.press(ENTER)
        await browser.until("return !document.getElementById('order').open")
        await browser.until("return document.querySelector('#members [data-key=node-b] .state.cordoned')")
        await click(browser, "[aria-label='drain node-a']")
        assert "is the last node that takes calls of shop. These calls will fail" in await browser.run(ORDER_TEXT)


@pytest.mark.parametrize(
    ("command", "advice"), [(("run",), "--admin-write"), (("dev", "--nodes", "1"), "swimring drain")]
)
async def test_the_footer_names_only_what_its_command_has(tmp_path: Path, command, advice) -> None:
    with trio.fail_after(HANGS):
        async with started(*command, HELLO, cwd=tmp_path) as node, open_browser() as browser:
            await browser.go(re.search(r"http://\S+/", await node.wait_said("http://"))[0])
            footer = await browser.until("return document.getElementById('version').textContent")
            assert (advice in footer, "--admin-write" in footer) == (True, command == ("run",))


async def test_the_page_shows_gauges_tracked_keys_and_classes_of_errors_and_no_replica_or_loss(tmp_path: Path) -> None:
    async with opened(tmp_path, "ab") as (_, node, browser):
        await browser.until("return document.querySelector('#gauges tbody tr')?.textContent === 'shop4 open baskets'")

        row = f"#held [data-key={node.lookup('lobby', service='shop').name}]"
        cell = f"document.querySelector(\"{row} [data-label='Tracked keys']\")"
        await browser.until(f"return ({cell} || {{}}).textContent === 'all 1shop lobby'")

        await browser.until("return document.getElementById('traffic').textContent.includes(' ValueError')")
        await browser.run(TYPE, "k1")
        await browser.until("return document.body.textContent.includes('next owner')")
        await browser.until("return document.querySelector('.kind.lost')?.textContent === 'gave'")
        await check_version_and_blocked_stream_of_a_member(node, browser)


async def test_the_page_shows_refused_calls_a_pause_of_background_work_and_that_it_is_loading(tmp_path: Path) -> None:
    # More customers would overload a busy machine, and the page would rightly show that too.
    async with opened(tmp_path, "ab", pause=2) as (_, node, browser):
        assert await browser.run("return document.getElementById('load-card').hidden")
        with pytest.raises(Blocked):
            await node.call(closed, "k")
        row = f"shop1refusedblockedcaller {node.name}{node.lookup('k', 'shop').name}"
        await browser.until(f"return document.querySelector('#load tbody tr')?.textContent === '{row}'")
        assert await browser.run(AUDIT) == []

        assert await browser.run("return document.getElementById('paused').hidden")
        await node.set_for_all("reminders", "paused")
        await browser.until("return document.getElementById('paused').innerText.includes('paused on all nodes')")
        assert await browser.run("return document.getElementById('paused').checkVisibility()")
        assert await browser.run(AUDIT) == []
        await node.set_for_all("reminders", "running")
        await browser.until("return document.getElementById('paused').hidden")

        first = "return fetch('/').then((answer) => answer.text())"
        assert 'id="traffic-empty">Loading…<' in await browser.run(first)
        assert "No handler" in await browser.run("return document.getElementById('traffic-empty').textContent")


async def test_the_page_is_readable_at_all_widths_and_in_both_themes(tmp_path: Path) -> None:
    async with opened(tmp_path) as (_, _, browser):
        await click(browser, "#legend button")
        await browser.run("document.getElementById('run').requestSubmit()")
        await browser.until(DRAWN)
        faults = {}
        for width in (360, 400, 650, 800, 1190, 1280, 1400):
            for theme in ("light", "dark"):
                await browser.show(width=width, theme=theme, motion="reduce")
                await browser.until(SETTLED, width, theme)
                faults[width, theme] = await browser.run(AUDIT)
        assert {drawn: found for drawn, found in faults.items() if found} == {}
        await check_table_of_keys_with_long_names(browser)
        await check_choice_of_theme(browser)


async def check_choice_of_theme(browser: Browser) -> None:
    colour = "return getComputedStyle(document.body).backgroundColor"
    by_day = await browser.run(colour)
    await browser.show(width=1400, theme="dark")
    await browser.until(f"{colour} !== arguments[0]", by_day)
    by_night = await browser.run(colour)
    await click(browser, "#theme")
    assert await browser.run(colour) == by_day
    await click(browser, "#theme")
    assert await browser.run(colour) == by_night


async def test_every_control_is_reachable_by_keyboard_with_a_visible_focus(tmp_path: Path) -> None:
    async with opened(tmp_path) as (_, node, browser):
        await browser.run(MARK)
        stops: list[dict[str, Any]] = []
        while True:
            await browser.press(TAB)
            stop = await browser.run(FOCUSED)
            if stop["gone"]:  # a finding has just ended
                continue
            if stop["end"]:
                break
            stops.append(stop)
            assert len(stops) < 200
        assert [stop["what"] for stop in stops if not stop["name"].strip()] == []
        assert [stop["what"] for stop in stops if not stop["visible"]] == []
        assert await browser.run(MISSED) == []
        await browser.run("document.querySelector('#ring .arcs[data-key=node-a]').focus()")
        await browser.press(ENTER)
        chosen = "return document.getElementById('arc').textContent"
        assert "% of all keys, in" in await browser.run(chosen)
        await browser.press(RIGHT)
        assert "range 1 of" in await browser.run(chosen)
        await browser.until("return document.getElementById('arc').textContent.includes('called in a minute')")
        await browser.press(ESCAPE)
        assert "Choose a range" in await browser.run(chosen)
        await check_owner_and_running_calls_of_a_typed_key(node, browser)
        order, focused = await browser.run(REDRAW)
        assert order == ["#/handler?service=shop&handler=add", "#/node?name=n1", "#/key?service=shop&key=ada"]
        assert focused == "#/node?name=a"


async def check_owner_and_running_calls_of_a_typed_key(node: Node, browser: Browser) -> None:
    owner = node.lookup("lobby", service="shop").name
    await browser.run("document.getElementById('key').focus()")
    await browser.press(*"lobby")
    found = "return document.getElementById('found').textContent"
    await browser.until(f"{found}.includes('owns it')")
    assert owner in (await browser.run(found)).split(" owns it")[0]
    assert await browser.run("return document.querySelectorAll('#ring .pin circle').length") == 3
    await browser.run("document.getElementById('run-key').focus()")
    await browser.press(*"lobby", ENTER)
    told = await browser.until("return (document.querySelector('#running .call') || {}).textContent")
    assert "shop watch" in told
    assert owner in told
    assert "watch (dashboard_service.py:" in told
    assert "ticking" in told
    assert await browser.run(TYPE + found, "another key") == ""


async def test_the_page_shows_the_storage_of_durable_keys(tmp_path: Path) -> None:
    options = ("--cluster", f"dash-storage-{os.getpid()}", "--admin", "127.0.0.1:0", "--join", "127.0.0.1:1")
    cell = "(document.querySelector(\"#storages [data-label='{}']\") || {{}}).textContent"
    with trio.fail_after(HANGS):
        async with running(f"{EXAMPLES / 'counter.py'}:app", *options, cwd=tmp_path) as node, open_browser() as browser:
            await browser.show(width=1400)
            await browser.go((await node.wait_said("can be watched at")).split()[-1])
            await swimring_json("call", "counter", "add", "--key", "k1", "--join", await node.wait_address())
            await browser.until(f"return {cell.format('Keys per write')} === '1.0'")
            assert (await browser.run(f"return {cell.format('Database')}")).startswith("sqlite ")
            assert await browser.run(f"return {cell.format('Status')}") == "answers"
            assert await browser.run(f"return {cell.format('Open durable keys')}") == "1"
            assert await browser.run("return document.querySelector('#gauges td').textContent") == "1 open durable keys"
            assert "0 B" not in await browser.run("return document.getElementById('held').textContent")
            await browser.until("return document.getElementById('tile-rate-more').textContent === '0 in flight'")
            await browser.until("return document.querySelector('#all-well.well')?.checkVisibility()")
            await click(browser, "[data-tab=keys]")
            await browser.show(width=768)
            assert await browser.run(AUDIT) == []
            assert await browser.complaints() == []


async def check_version_and_blocked_stream_of_a_member(node: Node, browser: Browser) -> None:
    row = "return document.querySelector('#members [data-key=customers]').textContent"
    async with trio.open_nursery() as nursery:
        await browser.until(f"{row}.includes('version {node.statistics().version}')")
        nursery.start_soon(node.call, read.with_streams(book=bytes(3_000_000)), "cart-1")
        await browser.until(f"{row}.includes('1 of 1 wait')")
        assert await browser.run(AUDIT) == []
        nursery.cancel_scope.cancel()


async def test_hostile_names_are_shown_as_text(tmp_path: Path) -> None:
    hostile = "<img src=x onerror=\"document.title='hit'\">"
    async with opened(tmp_path, "a") as (_, node, browser):

        async def call() -> None:
            for _ in range(100):
                await node.request({"ns": "shop", "cmd": "price", "key": hostile}, idempotent=True)

        async with trio.open_nursery() as nursery:
            for _ in range(5):  # 500 calls: the customers make at most 300 a minute for any key
                nursery.start_soon(call)
        await click(browser, "#legend button")
        await browser.until("return document.getElementById('arc').textContent.includes('onerror')")
        await browser.run(TYPE, hostile)
        await browser.until("return document.getElementById('found').textContent.includes('owns it')")
        assert await browser.run("return document.querySelectorAll('main img').length") == 0
        assert "hit" not in await browser.run("return document.title")


CROWDED = """
const name = "auction-7d9c5b6f4-x2k9p", keys = [["auction", "lot-1"]], on = { [name]: 1 };
const ownership = {
  scopes: 123456, copies: 234567, copy_bytes: 123456789, memory: [{ size: 1e8, bound: 2e8 }], keys_left: 1234,
  deleted: 20, missing: [name], reminded_keys: 282, open: keys, tracking: keys, tracked: 1,
};
return import("/panels.js").then((panels) => {
  panels.showOwnership({ nodes: [{ name, ownership }] }, []);
  panels.showGauges({ gauges: { jobs: { copies: on, jobs: on, running: on } } });
  const lines = (element) => element.getBoundingClientRect().height / parseFloat(getComputedStyle(element).lineHeight);
  return {
    too_wide: [...document.querySelectorAll("#held-card, #held td, #gauges-card")]
      .filter((each) => each.scrollWidth > each.clientWidth + 1).map((each) => each.id || each.dataset.label),
    lines_of_the_name: Math.round(lines(document.querySelector("#held .who"))),
  };
});
"""


async def check_table_of_keys_with_long_names(browser: Browser) -> None:
    await click(browser, "[data-tab=keys]")
    for width in (400, 800, 1010, 1400):
        await browser.show(width=width)
        await browser.until(SETTLED, width, "light")
        assert await browser.run(CROWDED) == {"too_wide": [], "lines_of_the_name": 1}, width
