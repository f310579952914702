"""The URL shortener of the examples: three web servers, of which one is killed, and then all."""

from __future__ import annotations

import json
import os
import signal
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any

import trio

from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.web.web_workers import wait_members, wait_workers, web_server

if TYPE_CHECKING:
    from collections.abc import Mapping

LINKS = [f"link{number}" for number in range(12)]


async def ask(port: int, method: str, path: str, body: object = None) -> tuple[int, Mapping[str, str], Any]:
    """Send a request; return status, headers and the JSON of the response."""
    raw = b"" if body is None else json.dumps(body).encode()
    head = f"{method} {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\nContent-Type: application/json\r\n"
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(f"{head}Content-Length: {len(raw)}\r\n\r\n".encode() + raw)
        response = b"".join([chunk async for chunk in stream])
    head, _, text = response.decode().partition("\r\n\r\n")
    status, *headers = head.split("\r\n")
    return int(status.split()[1]), dict(line.lower().split(": ", 1) for line in headers), json.loads(text or "null")


async def test_each_link_and_each_visit_outlives_a_killed_server(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("SWIMRING_STORAGE", str(tmp_path / "links.sqlite"))
    visits = dict.fromkeys(LINKS, 0)

    async def follow(port: int, name: str) -> None:
        status, headers, _ = await ask(port, "GET", f"/{name}")
        assert (status, headers["location"]) == (302, f"https://example.org/{name}")
        visits[name] += 1

    with trio.fail_after(HANGS):
        async with AsyncExitStack() as stack:
            servers = [await stack.enter_async_context(web_server("examples.shortener:web")) for _ in range(3)]
            (victim, first), (_, second), (_, third) = [(await wait_workers(server, 1))[0] for server in servers]
            mesh = await stack.enter_async_context(connect(service="links"))
            await wait_members(mesh, fresh=3, before=set())
            for name in LINKS:
                new = {"url": f"https://example.org/{name}", "name": name}
                assert (await ask(first, "POST", "/api/links", new))[0] == 201
                await follow(second, name)
                assert (await ask(second, "HEAD", f"/{name}"))[0] == 302  # this is no visit
            async with trio.open_nursery() as nursery:
                for name in LINKS:
                    nursery.start_soon(follow, third, name)
                os.kill(victim, signal.SIGKILL)
            for name in LINKS:
                await follow(second, name)
            assert (await ask(second, "GET", f"/{'x' * 3000}"))[0] == 404
            _, _, links = await ask(third, "GET", "/api/links")
            assert {link["name"]: link["visits"] for link in links} == visits == dict.fromkeys(LINKS, 3)
        async with web_server("examples.shortener:web") as server:  # all servers were killed
            ((_, port),) = await wait_workers(server, 1)
            assert (await ask(port, "GET", "/api/links"))[2] == links
