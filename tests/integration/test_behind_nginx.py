"""The file for nginx and the chat of the guide for browsers work together."""

import getpass
import json
import re
import ssl
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
import trustme
from trio_websocket import open_websocket

from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import running, started
from tests.support.web.nginx import AROUND, NGINX

GUIDE = Path(__file__).parents[2] / "docs" / "howto" / "live-pages.md"
WITH_A_CHANNEL = """
from swimring import Channel

@chat.on("echo")
async def echo(channel: Channel[str, str]) -> None:
    async for text in channel:
        await channel.send(text)

import fastapi
from swimring import asgi

web = fastapi.FastAPI()
web.include_router(asgi.routes(chat, any_key=True))

@web.get("/chat/seen/")
async def seen(request: fastapi.Request):
    return [request.url.scheme, request.client.host, request.headers.get("upgrade")]
"""


def file_of_guide(name, page=GUIDE):
    return re.search(rf"```\w+\n(# {name}\n.*?)```", page.read_text(), re.DOTALL)[1]


@asynccontextmanager
async def chat_behind_nginx(folder, cluster):
    """Yield the port of nginx."""
    (folder / "chat.py").write_text(file_of_guide("chat.py") + WITH_A_CHANNEL)
    authority, port = trustme.CA(), free_port()
    authority.cert_pem.write_to_path(folder / "authority.pem")
    certificate = authority.issue_cert("127.0.0.1")
    for name in ("shop.pem", "shop.key"):
        certificate.private_key_and_cert_chain_pem.write_to_path(folder / name)
    options = "--cluster", cluster, "--admin", "off", "--http", "0", "--http-host", "shop.example.com"
    options += "--web", "chat:web"
    async with running("chat:chat", *options, cwd=folder) as node:
        address = re.search(r"127\.0\.0\.1:\d+", await node.wait_said("answers HTTP"))[0]
        site = file_of_guide("poll.conf", GUIDE.with_name("ship-it.md")).replace("poll", "shop")
        site = re.sub(r"10\.0\.0\.\d:8000", address, site).replace("/etc/nginx", str(folder))
        (folder / "shop.conf").write_text(site.replace("listen 443", f"listen 127.0.0.1:{port}"))
        (folder / "nginx.conf").write_text(AROUND.format(user=getpass.getuser()))
        async with started(command=(NGINX, "-p", str(folder), "-c", "nginx.conf", "-e", "stderr")) as nginx:
            await nginx.wait_said("using the")  # "event method": its sockets listen
            yield port
        assert "Traceback" not in node.said


@pytest.mark.slow
@pytest.mark.skipif(NGINX is None, reason="nginx is not installed")
async def test_calls_streams_and_websockets_pass_nginx(tmp_path, cluster):
    def curl(path, *more):
        site = "-H", "Host: shop.example.com", "-H", "Origin: https://shop.example.com"
        options = "-fsSiN", "--compressed", "--noproxy", "*", "--cacert", str(tmp_path / "authority.pem")
        return "curl", *options, *site, *more, f"https://127.0.0.1:{port}/chat/{path}"

    async def say(text):
        await trio.run_process(curl("say?key=lobby", "--json", json.dumps({"text": text})), capture_stdout=True)

    with trio.fail_after(HANGS):
        async with chat_behind_nginx(tmp_path, cluster) as port:
            for text in ("one", "two"):
                await say(text)
            async with (
                started(command=curl("count?key=lobby")) as counts,
                started(command=curl("lines?key=lobby", "-H", "Last-Event-ID: 1")) as lines,
            ):
                await counts.wait_said("data: 2")
                await say("three")
                await counts.wait_said("data: 3")
                await lines.wait_said("three")
            assert "no-transform" in counts.said
            assert re.findall(r'"text":"(\w+)"', lines.said) == ["two", "three"]
            claims = "X-Forwarded-For: 192.0.2.1", "X-Forwarded-Proto: http", "Connection: Upgrade", "Upgrade: h2c"
            lying = "--http1.1", "--interface", "127.0.0.9", *(part for claim in claims for part in ("-H", claim))
            seen = await trio.run_process(curl("seen/", *lying), capture_stdout=True)
            assert seen.stdout.endswith(b'["https","127.0.0.9",null]')
            moved = await trio.run_process(curl("seen"), capture_stdout=True)
            assert b"location: https://shop.example.com/chat/seen/" in moved.stdout.lower()
            trusting = ssl.create_default_context(cafile=tmp_path / "authority.pem")
            async with open_websocket("127.0.0.1", port, "/chat/echo", use_ssl=trusting) as socket:
                await socket.send_message('{"item": "hi"}')
                assert json.loads(await socket.get_message()) == {"item": "hi"}
