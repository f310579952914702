"""The graph of calls in a real Chromium, served by real processes."""

import os
import re
import signal
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import trio

from tests.support.calls import calling_services
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import running
from tests.support.web.webdriver import open_browser

AUDIT = (Path(__file__).parent / "auditing.js").read_text()
ARROWS = """
const arrows = [...document.querySelectorAll("#graph-arrows path")];
const hex = getComputedStyle(document.documentElement).getPropertyValue("--bad");
const red = hex.match(/\\w\\w/g).map((x) => parseInt(x, 16));
const isRed = (path) => getComputedStyle(path).stroke === `rgb(${red.join(", ")})`;
const found = Object.fromEntries(arrows.map((path) => [`${path.dataset.from} ${path.dataset.to}`, isRed(path)]));
return arrows.length === arguments[0] && arrows.filter(isRed).length === arguments[1] && found;
"""
BOXES = "return [...document.querySelectorAll('#graph-card .box')].map((box) => box.innerText.split('\\n'))"
TOP = "return document.getElementById(arguments[0]).getBoundingClientRect().top"
FAULTS = """
const cells = [...document.querySelectorAll("#members td.faults")].filter((cell) => cell.innerText.includes("%"));
const texts = cells.map((cell) => [cell.parentNode.dataset.key, cell.innerText.replace(/\\s/g, " ")]);
return cells.length === arguments[0] && Object.fromEntries(texts);
"""
UNREADABLE = """
const graph = document.getElementById("graph"), faults = [], rectOf = (one) => one.getBoundingClientRect();
if (graph.scrollWidth > graph.clientWidth) faults.push(`the graph is ${graph.scrollWidth} wide`);
const boxes = [...graph.querySelectorAll(".box")], texts = [...boxes, ...graph.querySelectorAll("#graph-labels span")];
texts.forEach((one, at) => texts.slice(at + 1).forEach((other) => {
  const [a, b] = [rectOf(one), rectOf(other)];
  if (a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom)
    faults.push(`${one.title} overlaps ${other.title}`);
}));
const origin = rectOf(document.getElementById("graph-arrows")), rects = boxes.map(rectOf);
for (const path of graph.querySelectorAll("path"))
  for (let length = 0; length < path.getTotalLength(); length += 8) {
    const point = path.getPointAtLength(length), [x, y] = [origin.left + point.x, origin.top + point.y];
    const at = rects.findIndex((box) => x > box.left + 1 && x < box.right - 1 && y > box.top && y < box.bottom);
    if (at >= 0) faults.push(`${path.dataset.from} to ${path.dataset.to} crosses ${boxes[at].title}`);
  }
return [...new Set(faults)];
"""


@asynccontextmanager
async def watching(*names):
    """Run a node for each of these names of `calling_services`, and open the dashboard of the last."""
    nodes, join = {}, "127.0.0.1:1"
    with trio.fail_after(HANGS):
        async with AsyncExitStack() as stack:
            for name in names:
                options = "--cluster", f"graph-{names[0]}-{os.getpid()}", "--name", f"{name}-1", "--join", join
                target = f"{calling_services.__file__}:{name}"
                nodes[name] = await stack.enter_async_context(running(target, *options, "--admin", "127.0.0.1:0"))
                join = await nodes[name].wait_address()
            browser = await stack.enter_async_context(open_browser())
            await browser.show(width=1280)
            await browser.go((await nodes[names[-1]].wait_said("can be watched at")).split()[-1])
            yield nodes, browser
            assert await browser.complaints() == []


async def test_an_arrow_turns_red_when_its_service_stops():
    async with watching("search", "inventory", "orders") as (nodes, browser):
        arrows = await browser.until(ARROWS, 3, 0)
        assert list(arrows) == ["inventory search", "orders inventory", "orders search"]
        assert sorted(await browser.run(BOXES)) == [[name, f"{name}-1"] for name in sorted(nodes)]
        assert await browser.run("return document.querySelector('[data-key=search-1] .services').innerText") == "search"
        assert await browser.run(UNREADABLE) == []
        nodes["search"].signal(signal.SIGTERM)
        arrows = await browser.until(ARROWS, 3, 2)
        assert arrows == {"inventory search": True, "orders inventory": False, "orders search": True}
        await browser.until("return document.querySelector('.box.bad')?.innerText === 'search\\nno member'")
        assert await browser.run(AUDIT) == []


async def test_thirty_services_are_readable_and_names_stay_text():
    calls = sum(len(called.split()) for called in calling_services.CALLS.values())
    async with watching("thirty") as (_, browser):
        await browser.until(ARROWS, calls, 1)
        assert len(await browser.run(BOXES)) == 30
        assert await browser.run(UNREADABLE) + await browser.run(AUDIT) == []
        await browser.run("document.querySelector('.box[data-key=payments]').focus()")
        assert await browser.run("return document.querySelectorAll('#graph-arrows :not(.aside)').length") == 4
        markup = calling_services.MARKUP
        assert markup in await browser.run("return document.querySelector('#graph-labels span').title")
        # Only a node that breaks the protocol could report such a name of a service.
        drawn = await browser.run(
            """const arrows = ["a", "b"].map((to) => ({ from: arguments[0], to, rate: 1, calls: 1, handlers: [] }));
            return import("/graph.js").then(({ showGraph }) => {
              showGraph({ arrows }, []);
              return [document.querySelectorAll("main img").length, document.querySelector(".box b").textContent];
            })""",
            markup,
        )
        assert drawn == [0, markup]
        await check_that_a_moved_box_keeps_the_focus(browser)


async def check_that_a_moved_box_keeps_the_focus(browser):
    orders = ["abcd", "cabd", "dbac", "bc", "abcd"]
    drawn = await browser.run(
        """return import("/graph.js").then(({ showGraph }) => arguments[0].map((names, round) => {
          const arrowTo = (to, at) => ({ from: names[at], to, rate: 1, calls: 1, handlers: [] });
          showGraph({ arrows: [...names.slice(1)].map(arrowTo) }, []);
          if (round === 0) document.querySelector(".box[data-key=c]").focus();
          const boxes = [...document.querySelectorAll("#graph-boxes .box")];
          return [boxes.map((box) => box.dataset.key).join(""), document.activeElement.dataset.key];
        }))""",
        orders,
    )
    assert drawn == [[names, "c"] for names in orders]


async def test_an_arrow_turns_red_for_a_canary_with_unreadable_results():
    async with watching("search", "unreadable", "inventory") as (_, browser):
        assert await browser.until(ARROWS, 1, 1) == {"inventory search": True}
        graph, ring = [await browser.run(TOP, card) for card in ("graph-card", "ring-card")]
        assert graph < ring


async def test_an_arrow_is_not_red_for_declared_errors():
    async with watching("sold_out", "inventory") as (_, browser):
        await browser.until("return parseInt(document.querySelector('#traffic [data-label=Errors]')?.innerText) > 3")
        assert await browser.run(ARROWS, 1, 0) == {"inventory search": False}


async def test_the_members_show_which_of_them_fails_and_their_memory():
    async with watching("search", "faulty", "unclear", "inventory") as (_, browser):
        faults = await browser.until(FAULTS, 3)
        assert faults == {"search-1": "0 %", "faulty-1": "100 %", "unclear-1": "0 % 100 % unclear"}
        memory = await browser.run("return document.querySelector('[data-key=faulty-1] .memory').innerText")
        assert re.fullmatch(r"memory \d\d+\.\d MiB", memory)
        await browser.run("document.body.classList.add('writable')")  # the orders take the widest column
        for width in (1361, 390):
            await browser.show(width=width)
            assert await browser.run(AUDIT) == []
