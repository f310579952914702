"""A page in a real Chromium shows a value and a topic while the processes behind it are killed."""

import itertools
import os
import re
import signal
from pathlib import Path

import trio

from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.suite.page_files import WAY, project_before
from tests.support.system.free_ports import free_port
from tests.support.system.processes import started, swimring
from tests.support.web.web_shop import news, prices
from tests.support.web.web_workers import serving_workers, wait_members
from tests.support.web.webdriver import open_browser, wait_listening

SHOP = "tests.support.web.web_shop"
STATUS = "return document.getElementById('status').textContent"
EXACT = """
const done = arguments[0];
import("/api/live.js").then(async ({ call }) => {
  let version = await call("/api/prices/put?key=milk", { value: 1 });
  for (const value of [2, 3]) version = await call("/api/prices/put?key=milk", { value, expect: version });
  const socket = new WebSocket("/api/shop/chat?times=2");
  socket.onopen = () => socket.send('{"item": "hi"}');
  const echo = await new Promise((resolve) => { socket.onmessage = (event) => resolve(JSON.parse(event.data)) });
  socket.close();
  done([JSON.stringify(version), echo, await call("/api/shop/buy", { item: "none" }).catch((error) => error.title)]);
}).catch((error) => done(String(error)));
"""


def has_connection_at(process, port):
    """Return whether the process has a client of this port."""
    rows = (line.split() for line in Path(f"/proc/{process}/net/tcp").read_text().splitlines()[1:])
    clients = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(f":{port:04X}") and row[3] == "01"}
    return any(os.path.realpath(link).endswith(tuple(clients)) for link in Path(f"/proc/{process}/fd").iterdir())


async def test_a_page_gets_each_message_once_through_kills(tmp_path):
    port, sent = free_port(), ["<b>1"]
    command = "run", f"{SHOP}:offered", "--workers", "3", "--name", "web", "--cluster", "live", "--admin", "off"
    with trio.fail_after(HANGS):
        async with (
            serving_workers(*command, "--http", str(port), "--web", f"{SHOP}:web") as workers,
            connect(cluster="live") as mesh,
            open_browser() as browser,
        ):

            async def write():
                for number in itertools.count(2):
                    with trio.CancelScope(shield=True):
                        await prices.put(mesh, "tea", number)
                        await news.publish(mesh, f"tea/{number % 3}", f"<b>{number}")
                        sent.append(f"<b>{number}")
                    await trio.sleep(0.05)

            async def kill(*names):
                """Kill processes while the page shows new things, and wait until it does so again."""
                await browser.until("return seen.news.length > arguments[0]", len(sent) + 5)
                for name in names:
                    os.kill(workers.process_of(name), signal.SIGKILL)
                await browser.until("return seen.news.length > arguments[0]", len(sent) + 5)

            first = await wait_members(mesh, fresh=3, before=set())
            await browser.show(width=900, height=500)
            await browser.go(f"http://127.0.0.1:{port}/")
            await news.publish(mesh, "tea/0", sent[0])
            await browser.until("return window.seen?.news.length")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(write)
                await kill(mesh.lookup("tea", service=prices).name)
                await wait_members(mesh, fresh=1, before=first)
                behind = [
                    name for name in ("web-1", "web-2", "web-3") if has_connection_at(workers.process_of(name), port)
                ]
                assert 1 <= len(behind) <= 2  # the page has two streams, and each key two replicas
                await kill(*behind)
                nursery.cancel_scope.cancel()
            await browser.until(
                "return seen.news.length >= arguments[0] && seen.prices.at(-1) === arguments[0]", len(sent)
            )
            assert await browser.run("return news.children.length") == 0  # text stays text
            (tmp_path / "page.png").write_bytes(await browser.picture())
            seen = await browser.run("return seen")
            assert (sorted(seen["news"]), seen["gaps"]) == (sorted(sent), 0)
            assert seen["prices"] == sorted(seen["prices"])
            version, echo, error = await browser.wait_for(EXACT)
            assert (int(version), echo, error) == (
                (await prices.entry(mesh, "milk")).version,
                {"item": "guest: hihi"},
                "SoldOut",
            )


async def test_the_page_of_a_new_project_counts_a_vote_that_outlasts_its_node(tmp_path):
    port = free_port()
    command = "dev", "app:app", "--nodes", "1", "--http", str(port)
    with trio.fail_after(HANGS):
        assert (await swimring("new", str(tmp_path / "poll"), "--template", "web"))[0] == 0
        async with open_browser() as browser:
            await browser.show(width=700, height=450)
            for votes in ("1", "2"):
                async with started(*command, cwd=tmp_path / "poll") as dev:
                    node = int(re.search(r"process (\d+)", await dev.wait_said(" serves at "))[1])
                    if votes == "1":
                        await browser.go(f"http://127.0.0.1:{port}/")
                    await browser.until(f"{STATUS} === '' && !document.querySelector('button').disabled")
                    await browser.run("document.querySelector('button').click()")
                    await browser.until("return document.querySelector('output').textContent === arguments[0]", votes)
                    (tmp_path / "page.png").write_bytes(await browser.picture())
                    os.kill(node, signal.SIGKILL)


async def test_the_page_of_a_new_project_shows_an_outage_and_a_vote_that_it_could_not_send(tmp_path):
    port = free_port()
    command = "run", "app:app", "--admin", "off", "--http", str(port)
    with trio.fail_after(2 * HANGS):
        assert (await swimring("new", str(tmp_path / "poll"), "--template", "web"))[0] == 0
        async with open_browser() as browser, started(*command, cwd=tmp_path / "poll") as node:
            await wait_listening(port)
            await browser.call_itself("Mozilla/5.0 (Linux; Android 12; CUBOT KingKong 7) Mobile Safari/537.36")
            await browser.go(f"http://127.0.0.1:{port}/")
            await browser.run("document.querySelector('button').click()")
            await browser.until("return document.querySelector('output').textContent === '1'")
            assert await browser.run(STATUS) == ""

            node.process.kill()
            assert "Disconnected" in await browser.until(STATUS)
            assert await browser.run("return document.querySelectorAll('button:enabled').length") == 0

            # A vote from just before the page has noticed. The clock jumps beyond the time of its retries.
            await browser.run("document.querySelector('button').onclick(); Date.now = () => Infinity")
            problem = await browser.until("return document.getElementById('problem').textContent")
            assert problem == "Your vote for tea may not have been counted: the server does not answer"


async def test_the_page_of_the_guide_votes_over_a_websocket(tmp_path):
    port = free_port()
    command = "dev", "app:services", "--nodes", "1", "--http", str(port)
    with trio.fail_after(HANGS):
        project = await project_before(WAY[-2], tmp_path)
        async with open_browser() as browser, started(*command, cwd=project) as dev:
            await dev.wait_said(" serves at ")
            await browser.go(f"http://127.0.0.1:{port}/booth")
            await browser.until("return !document.querySelector('button').disabled")
            await browser.run("document.querySelector('button').click()")
            await browser.until("return document.querySelector('output').textContent === '1'")
