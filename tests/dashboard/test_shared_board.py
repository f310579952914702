"""The page of the shared board in a real Chromium: `nox -s dashboard`."""

from __future__ import annotations

import trio

from tests.integration.test_shared_board import Drawer, served
from tests.support.hanging import HANGS
from tests.support.webdriver import open_browser

DRAW = """
const canvas = document.getElementById("canvas"), edge = canvas.getBoundingClientRect();
const event = (kind, x, y) => canvas.dispatchEvent(new PointerEvent(kind, {
  pointerId: 1, clientX: edge.left + x * edge.width, clientY: edge.top + y * edge.height, bubbles: true,
}));
canvas.setPointerCapture = () => {};  // there is no real pointer
event("pointerdown", 0.25, 0.5);
event("pointermove", 0.75, 0.5);
event("pointerup", 0.75, 0.5);
"""
INK = """
const canvas = document.getElementById("canvas");
const at = canvas.getContext("2d").getImageData(canvas.width / 2, canvas.height / 2, 1, 1).data;
return at[3] > 0;
"""
PEOPLE = (
    "return [...document.querySelectorAll('#people li')].map((each) => each.textContent).sort().join() === arguments[0]"
)


async def test_a_line_that_is_drawn_on_the_page_reaches_others_and_can_be_wiped() -> None:
    with trio.fail_after(HANGS):
        async with served(1) as [(_, port)], open_browser() as browser, trio.open_nursery() as nursery:
            await browser.show(width=1000, height=600)
            await browser.go(f"http://127.0.0.1:{port}/no-such-page/at-all")
            await browser.run("localStorage.name = 'ada'")
            await browser.complaints()
            bob = Drawer("bob", [port])
            nursery.start_soon(bob.run)
            await browser.go(f"http://127.0.0.1:{port}/")
            await browser.until(PEOPLE, "ada,bob")
            await browser.run(DRAW)
            await bob.until(lambda: len(bob.lines) == 1)
            await browser.until(INK)
            await browser.go(f"http://127.0.0.1:{port}/lobby")
            await browser.until(INK)
            await browser.run("document.getElementById('wipe').click()")
            await browser.until(INK.replace("> 0", "=== 0"))
            assert [one for one in await browser.complaints() if "getImageData" not in one] == []
            nursery.cancel_scope.cancel()
