"""Pages with `live.js` of the previous release or of today read event streams from servers and owners of both."""

import itertools
from contextlib import AsyncExitStack

import httpx
import pytest
import trio

from tests.compatibility.conftest import PREVIOUS, ROOT, extract
from tests.compatibility.test_rolling_upgrade import start
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.web.relay import Relay
from tests.support.web.webdriver import open_browser

PROGRAM = ROOT / "tests/support/releases/live_pages.py"

LOAD = """
const done = arguments[0], pause = setTimeout
window.setTimeout = (again, ms) => pause(again, ms / 20)
window.ids = []
window.EventSource = class extends EventSource {
  constructor(url) { super(url); this.addEventListener("position", (event) => ids.push(event.lastEventId)) }
}
import("/api/live.js").then((module) => { window.live = module.live; done() })
"""
FOLLOW = """
window.seen = Object.fromEntries(arguments[0].map((path) => [path, []]))
for (const [path, items] of Object.entries(seen))
  live(`/api/chat/${path}`, (item) => items.push(item), {
    problem: ({ status }) => items.push(`problem ${status}`), ended: () => items.push("ended"),
  })
"""
ALL_END_WITH = "return arguments[0].every((path) => seen[path].at(-1) === arguments[1])"


@pytest.mark.release
async def test_live_pages_go_on_and_a_question_counts_once_in_a_mixed_cluster(tmp_path):
    async def call(command, key):
        return (await http.post(f"http://{webs['new']}/api/chat/{command}?key={key}")).raise_for_status().json()

    async def key_of(name):
        for key in unused_keys:
            if await call("owner", key) == name:
                return key
        raise AssertionError

    async def visit(script):
        relay = Relay(webs[script])
        await browser.go(f"http://{await relay.start(nursery)}/openapi.json")
        await browser.wait_for(LOAD)
        relay.cut(target=webs["new"])
        keys = [await key_of("old"), await key_of("new")]
        pages = [f"{command}?key={key}" for command in ("watch", "log") for key in keys]
        asked = await key_of("new")
        question = f"ask?key={asked}"
        await browser.run(FOLLOW, [*pages, question])
        await browser.until(ALL_END_WITH, [question], 1)
        await browser.until(ALL_END_WITH, pages, 0)
        # Only a stream whose handler has given the turn back runs again.
        await browser.until("return ids.filter((id) => id !== '!').length >= arguments[0]", len(pages))

        # The browser's own attempts fail, so only the id that the script has seen comes back.
        relay.cut(target=None)
        for _ in range(20):
            await relay.refused.acquire()
        relay.cut(target=webs["new"])
        await browser.until(ALL_END_WITH, [question], "ended")
        for count, server in enumerate(["old", "new"], 1):
            relay.cut(target=webs[server])
            for key in keys:
                assert await call("add", key) == count
            await browser.until(ALL_END_WITH, pages, count)

        seen = await browser.run("return seen")
        assert seen[question] == [1, "problem 502", "ended"]
        assert await call("add", asked) == 2
        for page in pages[2:]:
            assert [item for item in seen[page] if item] == [1, 2], "each record arrives once"

    versions = {"old": extract(PREVIOUS, tmp_path / "old", "swimring"), "new": ROOT}
    webs = {name: f"127.0.0.1:{free_port()}" for name in versions}
    unused_keys = map(str, itertools.count())
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(4 * HANGS))
        seed = "127.0.0.1:1"
        for name, version in versions.items():
            options = "--http", webs[name], "--web", f"{PROGRAM}:web", "--profile", "wan"
            node = await start(stack, version, name, seed, program=PROGRAM, storage=tmp_path / "db", options=options)
            seed = await node.wait_address()
        http = await stack.enter_async_context(httpx.AsyncClient(trust_env=False, timeout=HANGS))
        browser = await stack.enter_async_context(open_browser())
        nursery = await stack.enter_async_context(trio.open_nursery())
        for script in versions:
            await visit(script)
        nursery.cancel_scope.cancel()
