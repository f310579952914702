"""Pages wait for a random, growing time before they connect again. Their code runs in a real Chromium."""

import re
from collections.abc import AsyncIterator
from functools import partial

import h11
import httpx
import trio
from fastapi import FastAPI

from swimring import Request, Service, asgi
from tests.support.suite.hanging import HANGS
from tests.support.suite.page_files import DOCS
from tests.support.system.free_ports import free_port
from tests.support.web.webdriver import open_browser

SIX_PAUSES = """
const done = arguments[0], pauses = [], button = {}, location = { origin: "http://127.0.0.1:%d" }
const setTimeout = (again, pause) => pauses.push(pause) < 6 ? again() : done(pauses)
%s
"""
SOCKET_CODE = re.search(r"(?ms)^let pause = .*?^connect\(\)", (DOCS / "guide/http.md").read_text())[0]


async def test_the_pauses_grow_and_differ_while_the_server_is_down(tmp_path):
    port = free_port()
    with trio.fail_after(HANGS):
        async with open_browser() as browser:
            await browser.go(tmp_path.as_uri())
            pauses = await browser.wait_for(SIX_PAUSES % (port, SOCKET_CODE))
    assert 500 <= pauses[0] < pauses[-1] / 2
    assert any(pause % 1 for pause in pauses)


app = Service("news")


@app.on("watch", idempotent=True)
async def watch(request: Request) -> AsyncIterator[int]:
    yield 0


@app.on("count")
async def count(request: Request) -> int:
    return 0


web = FastAPI()
web.include_router(asgi.routes(count), prefix="/api")  # the first router serves the script
web.include_router(asgi.routes(watch), prefix="/api")
web.add_api_route("/api/news/own", lambda: None)
web.add_api_websocket_route("/socket", lambda: None)
web.mount("/other", FastAPI())

FOLLOW = """
const done = arguments[0], pauses = []
window.setTimeout = (again, pause) => { pauses.push(pause); again() }
import("/api/live.js").then(({ live }) => {
  const stop = live("%s", (request) => { stop(); done([pauses, request]) })
})
"""


async def answer(attempts, stream):
    """Serve a page and the script. Each attempt to read a stream gets the next of ``attempts``."""
    http = h11.Connection(h11.SERVER)
    while (request := http.next_event()) is h11.NEED_DATA:
        http.receive_data(await stream.receive_some())
    if not isinstance(request, h11.Request):
        return
    headers = dict(request.headers)
    kind, body = b"html", b""
    if request.target == b"/api/live.js":
        async with httpx.AsyncClient(transport=httpx.ASGITransport(web)) as client:
            script = await client.get("http://localhost/api/live.js")
        kind, body = b"javascript", script.content
    elif request.target.startswith(b"/api/"):
        kind = b"event-stream"
        match attempts.pop(0):
            case "fail":
                return
            case "id":
                body = b"retry: 1\nevent: position\nid: 7\ndata: 0\n\n"
            case "echo":
                body = b'data: ["%b", "%b"]\n\n' % (request.target, headers.get(b"last-event-id", b""))
    await stream.send_all(b"HTTP/1.0 200 OK\r\nContent-Type: text/%b\r\n\r\n%b" % (kind, body))


async def test_live_lets_its_pauses_grow_unless_a_stream_may_need_the_header_with_the_last_id():
    async def follow(path, *before_outage):
        attempts[:] = [*before_outage, *["fail"] * 10, "echo"]
        await browser.go(f"http://127.0.0.1:{port}/")
        return await browser.wait_for(FOLLOW % path)

    attempts = []
    port = free_port()
    with trio.fail_after(HANGS):
        async with open_browser() as browser, trio.open_nursery() as nursery:
            await nursery.start(partial(trio.serve_tcp, partial(answer, attempts), port, host="127.0.0.1"))
            assert await follow("/api/news/own", "id") == [[], ["/api/news/own", "7"]]

            pauses, request = await follow("/api/news/watch?key=a", "id")
            assert request == ["/api/news/watch?key=a&last_event_id=7", ""]
            assert 500 <= pauses[0] < pauses[-1] / 2
            assert any(pause % 1 for pause in pauses)

            pauses, request = await follow("/api/news/own")
            assert request == ["/api/news/own", ""]
            assert 500 <= pauses[0] < pauses[-1] / 2
            nursery.cancel_scope.cancel()
