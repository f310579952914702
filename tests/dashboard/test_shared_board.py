"""The page of the shared board in a real Chromium: `nox -s dashboard`."""

from __future__ import annotations

import os
import signal

import trio

from examples.shared_board import Person, lines, people
from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.web.web_workers import serving_workers, wait_members
from tests.support.web.webdriver import open_browser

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


async def test_a_line_that_is_drawn_while_a_process_is_killed_reaches_others_and_can_be_wiped(
    monkeypatch, tmp_path
) -> None:
    monkeypatch.setenv("SWIMRING_STORAGE", str(tmp_path / "board.sqlite"))
    port, bob = free_port(), "Bob <b>O'Neil & S/\N{BANANA}"  # people type any name
    command = "run", "examples.shared_board:board", "--workers", "3", "--name", "board", "--admin", "off"
    with trio.fail_after(HANGS):
        async with (
            serving_workers(*command, "--http", str(port), "--web", "examples.shared_board:web") as workers,
            connect(service=lines) as mesh,
            open_browser() as browser,
        ):
            await wait_members(mesh, fresh=3, before=set())
            await browser.show(width=1000, height=600)
            await browser.go(f"http://127.0.0.1:{port}/no-such-page/at-all")
            await browser.run("localStorage.name = 'ada'")
            await browser.complaints()
            async with (
                people.join(mesh, "lobby", bob, Person("#123456")),
                lines.subscribe(mesh, "lobby/whole") as drawn,
            ):
                await browser.go(f"http://127.0.0.1:{port}/")
                await browser.until(PEOPLE, f"{bob},ada")
                assert await browser.complaints() == []
                os.kill(workers.process_of("board-1"), signal.SIGKILL)
                await browser.run(DRAW)
                assert (await anext(drawn)).payload.points != []
                await browser.go(f"http://127.0.0.1:{port}/lobby")
                await browser.until(INK)
                await browser.until(PEOPLE, f"{bob},ada")
                (tmp_path / "page.png").write_bytes(await browser.picture())
                await browser.run("document.getElementById('wipe').click()")
                await browser.until(INK.replace("> 0", "=== 0"))
                assert (await anext(drawn)).payload.points == []
