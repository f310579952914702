"""The advice of "Run it in a web server" on an ordinary day, with the transfer of "Calls between keys".

Three units of hypercorn are the nodes. Users reach them through nginx, through uvicorn, and through Django with the
blocking client.
"""

import getpass
import json
import re
import shlex
import signal
import sys
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from swimring.client import connect
from swimring.testing.clusters.load import open_load
from tests.support.simulation.ordinary_day import USERS, Day
from tests.support.suite.hanging import HANGS
from tests.support.suite.page_files import DOCS
from tests.support.suite.page_programs import code_of
from tests.support.system.free_ports import free_port
from tests.support.system.processes import environment, started
from tests.support.web.nginx import AROUND, NGINX
from tests.support.web.web_workers import wait_members

pytestmark = [pytest.mark.slow, pytest.mark.costly, pytest.mark.skipif(NGINX is None, reason="nginx is not installed")]

PAGE = "howto/run-in-a-web-server.md"
MORE_ROUTES = """
import os
from collections.abc import AsyncIterator
from contextlib import suppress

from fastapi import Header

@app.on("watch", idempotent=True, shared=True)
async def watch(request: Request) -> AsyncIterator[int | None]:
    async for number in visits.of(request).changes():
        yield number

@web.post("/named/{page}")
async def named(page: str, idempotency_key: Annotated[str, Header()], mesh: Annotated[Caller, Depends(asgi.mesh)]):
    number = await mesh.repeated_as(idempotency_key).call(count, page)
    with suppress(FileNotFoundError):
        os.remove("crash before the answer")
        os._exit(1)
    return number

web.include_router(asgi.routes(watch, wallets.pay, wallets.show, any_key=True))
"""
VIEWS = """
import json

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from wallets import pay
from web import count

from swimring.client import connect_blocking

{connect}

def answer(*call, **arguments):
    try:
        return HttpResponse(json.dumps(mesh.within(5).call(*call, **arguments)))
    except ValueError as error:
        return HttpResponse(str(error), status=400)
    except TimeoutError:
        return HttpResponse(status=504)

urlpatterns = [
    path("named/<page>", lambda request, page: answer(count, page)),
    path("wallets/pay", lambda request: answer(pay, request.GET["key"], **json.loads(request.body))),
]
settings.configure(ROOT_URLCONF=__name__, DEBUG=True, SECRET_KEY="test")
application = get_wsgi_application()
"""


def quote(pattern, page=PAGE):
    return re.search(pattern, (DOCS / page).read_text())[1]


class Unit:
    """A web server, which is stopped and started as by systemd."""

    def __init__(self, site, command):
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self._site = site
        self._command = sys.executable, "-m", *shlex.split(command.replace("800%i", str(self.port)))

    async def restart(self):
        self.running = await self._site.start(self._command)
        await self.running.wait_said(self.url)

    async def drain(self):
        self.running.signal(signal.SIGTERM)
        assert await self.running.wait_ended() == 0, self.running.said
        assert "has not ended" not in self.running.said

    def crash(self):
        self.running.signal(signal.SIGKILL)


class Site:
    """The processes of a web site, with the parts of a cluster that a `Day` uses."""

    askers = (SimpleNamespace(name="browser", running=True, node=None),)

    def __init__(self, nursery, folder, cluster, seed):
        self.seed = seed
        self.load = partial(open_load, self, check=None)
        self._nursery = nursery
        self._folder = folder
        self._cluster = cluster
        self._program = "import wallets\n" + code_of(PAGE, "# web.py") + MORE_ROUTES

    async def start(self, command):
        async def live(task_status):
            variables = environment() | {"SWIMRING_CLUSTER": self._cluster}
            async with started(command=command, cwd=self._folder, environ=variables) as running:
                task_status.started(running)
                await trio.sleep_forever()

        return await self._nursery.start(live)

    async def settled(self):
        """Wait for three nodes, and return their addresses."""
        async with connect(cluster=self._cluster) as mesh:
            await wait_members(mesh, fresh=3, before=set())
            return [str(member.address) for member in mesh.members if member.status.active]

    async def start_nodes(self):
        (self._folder / "wallets.py").write_text(code_of("guide/between-keys.md", "# wallets.py"))
        (self._folder / "web.py").write_text(self._program.replace("lifespan(app,", "lifespan(app, wallets.app,"))
        return [await self._start_unit(quote(r"ExecStart=\S*/(.*)")) for _ in range(3)]

    async def start_nginx(self, units):
        """Start nginx with the file of "Ship it", without TLS, and return its URL."""
        port, upstreams = free_port(), iter(units)
        text = quote(r"(?s)```nginx\n(.*?)```", "howto/ship-it.md")
        text = re.sub(r"10\.0\.0\.\d:8000", lambda _: f"127.0.0.1:{next(upstreams).port}", text)
        text = re.sub(r"listen 443.*", f"listen 127.0.0.1:{port}; {quote('`(proxy_next_upstream.*?)`')};", text)
        (self._folder / "shop.conf").write_text(re.sub(r"ssl_certificate.*", "", text))
        (self._folder / "nginx.conf").write_text(AROUND.format(user=getpass.getuser()))
        nginx = await self.start((NGINX, "-p", str(self._folder), "-c", "nginx.conf", "-e", "stderr"))
        await nginx.wait_said("using the")  # "event method": its sockets listen
        return f"http://127.0.0.1:{port}"

    async def start_uvicorn(self, addresses):
        line = with_addresses(quote(r"(web = .*client_lifespan.*)"), addresses)
        (self._folder / "front.py").write_text(re.sub(r"web = FastAPI.*", line, self._program))
        return await self._start_unit(f"uvicorn front:web --port 800%i {quote('`(--timeout-graceful-shutdown .*?)`')}")

    async def start_django(self, addresses):
        line = with_addresses(quote(r"`(mesh = connect_blocking.*?)`"), addresses)
        (self._folder / "views.py").write_text(VIEWS.format(connect=line))
        # The worker ends by itself when its parent is killed.
        return await self._start_unit("gunicorn --preload --threads 12 -b 127.0.0.1:800%i views")

    async def _start_unit(self, command):
        unit = Unit(self, command)
        await unit.restart()
        return unit


def with_addresses(line, addresses):
    remaining = iter(addresses)
    return re.sub(r"10\.0\.0\.\d:7979", lambda _: next(remaining), line)


@asynccontextmanager
async def open_request(method, url, name="", body=""):
    """Send a request on a connection of its own. httpx would leave generators behind when its caller gives up."""
    port, path = re.fullmatch(r"http://127.0.0.1:(\d+)(.*)", url).groups()
    headers = "Host: localhost", "Content-Type: application/json", f"Content-Length: {len(body)}"
    lines = f"{method} {path} HTTP/1.0", *headers, f"Idempotency-Key: {name}", "", body
    with trio.socket.socket() as socket:
        await socket.connect(("127.0.0.1", int(port)))
        stream = trio.SocketStream(socket)
        await stream.send_all("\r\n".join(lines).encode())
        yield stream


async def post(url, name, **arguments):
    async with open_request("POST", url, name, json.dumps(arguments) if arguments else "") as stream:
        head, _, body = b"".join([chunk async for chunk in stream]).partition(b"\r\n\r\n")
    match head.split():
        case [_, b"200", *_]:
            return json.loads(body)
        case [_, b"400", *_] if b"cannot pay" in body:
            raise EmptyWallet
        case [_, b"504", *_]:
            raise TimeoutError("this machine is too busy for the time limits of the page")
    raise AssertionError((url, head, body))


class EmptyWallet(Exception):
    pass


@asynccontextmanager
async def open_page(url):
    async with open_request("GET", f"{url}/visits/watch?key=home") as stream:
        assert b" 200" in await stream.receive_some()
        yield


async def coins_at_rest(url):
    """Wait for two equal readings without a transfer in flight: an abandoned payment can begin during the first."""
    earlier = None
    while True:
        wallets = [await post(f"{url}/wallets/show?key={user}", "show") for user in USERS]
        if wallets == earlier and sum(wallet["coins"] for wallet in wallets) == 100 * len(USERS):
            return [wallet["coins"] for wallet in wallets]
        earlier = wallets
        await trio.sleep(1)


async def test_visits_count_once_and_transfers_keep_the_sum_behind_each_web_server(tmp_path, cluster, seed):
    async def act(visit):
        url = day.dice.choice([nginx, nginx, uvicorn.url, django.url])
        coins = day.dice.randint(1, 30)
        await post(f"{url}/wallets/pay?key={visit.user}", visit.id, to=visit.friend, coins=coins)
        assert await post(f"{url}/named/{visit.number}", visit.id) == 1
        return url

    with trio.fail_after(2 * HANGS):
        async with trio.open_nursery() as nursery:
            site = Site(nursery, tmp_path, cluster, seed)
            units = await site.start_nodes()
            addresses = sorted(await site.settled())
            nginx = await site.start_nginx(units)
            uvicorn, django = await site.start_uvicorn(addresses), await site.start_django(addresses)

            day = Day(site, None, units)
            async with open_page(units[0].url):
                await day.run(act, rate=2, give_up_within=0.1, may_raise=(EmptyWallet, TimeoutError), evening=0)
            assert {visit.value for visit in day.answered} == {nginx, uvicorn.url, django.url}
            coins = await coins_at_rest(nginx)
            assert set(coins) != {100}
            assert {one + other for one, other in zip(coins[::2], coins[1::2], strict=True)} == {200}
            for visit in day.answered:
                assert await post(f"{nginx}/visits/{visit.number}", "again") == 2

            # The page's own route does not pass the header on.
            assert [await post(f"{nginx}/visits/plain", "same") for _ in range(2)] == [1, 2]

            # uvicorn ends although a stream is open, and starts although a node is down.
            await units[0].drain()
            async with open_page(uvicorn.url):
                uvicorn.running.signal(signal.SIGTERM)
                await uvicorn.running.wait_ended()
            await uvicorn.restart()

            # nginx repeats a request that has taken effect.
            (tmp_path / "crash before the answer").touch()
            assert await post(f"{nginx}/named/last", "last") == 1
            assert not (tmp_path / "crash before the answer").exists()

            await django.drain()
            nursery.cancel_scope.cancel()
