"""Programs that know nothing of swimring run on simulated hosts, with their sockets, clocks and random numbers."""

# ruff: noqa: TID251

from __future__ import annotations

import dataclasses
import datetime
import functools
import ipaddress
import logging
import os
import random
import secrets
import ssl
import subprocess
import sys
import time
import uuid

import anyio
import attrs
import h11
import httpx
import pydantic
import pytest
import trio
import trio_websocket
import trustme
import wsproto
import wsproto.events

from swimring import asgi
from swimring.errors import ConfigError
from swimring.service import Request, Service
from swimring.testing import NotRepeatable, allow, open_sim_cluster, open_simulated_network, run_simulation
from tests.support.suite.pytest_process import ENVIRONMENT

pytestmark = pytest.mark.slow

START = 1_750_000_000
AUTHORITY = trustme.CA()
SERVER_TLS, CLIENT_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
AUTHORITY.issue_cert("shop.example").configure_cert(SERVER_TLS)
AUTHORITY.configure_trust(CLIENT_TLS)


async def web(stream):
    connection = h11.Connection(h11.SERVER)
    try:
        while not isinstance(event := connection.next_event(), h11.ConnectionClosed):
            if event is h11.NEED_DATA:
                connection.receive_data(await stream.receive_some())
            elif isinstance(event, h11.EndOfMessage):
                head = h11.Response(status_code=200, headers=[("content-length", "3")])
                for part in (head, h11.Data(data=b"tea"), h11.EndOfMessage()):
                    await stream.send_all(connection.send(part))
                connection.start_next_cycle()
    except trio.BrokenResourceError:
        pass


async def echo(stream):
    try:
        async for data in stream:
            await stream.send_all(data)
    except trio.BrokenResourceError:
        pass


async def echo_messages(request):
    try:
        connection = await request.accept()
        while True:
            await connection.send_message(await connection.get_message())
    except trio_websocket.ConnectionClosed:
        pass


async def by_httpx(scheme):
    async with httpx.AsyncClient(verify=CLIENT_TLS, trust_env=False) as client:
        return (await client.get(f"{scheme}://shop.example:80/")).text


async def by_anyio():
    async with await anyio.connect_tcp("shop.example", 80) as stream:
        assert ipaddress.ip_address(stream.extra(anyio.abc.SocketAttribute.remote_address)[0]).version == 4
        await stream.send(b"tea")
        await stream.send_eof()
        return b"".join([data async for data in stream]).decode()


async def by_ssl_stream():
    async with await trio.open_ssl_over_tcp_stream("shop.example", 80, ssl_context=CLIENT_TLS) as stream:
        await stream.send_all(b"tea")
        return (await stream.receive_some()).decode()


async def by_trio_websocket():
    async with trio_websocket.open_websocket_url("ws://shop.example:80/") as connection:
        await connection.send_message("tea")
        return await connection.get_message()


async def by_wsproto():
    connection, text = wsproto.WSConnection(wsproto.ConnectionType.CLIENT), ""
    async with await trio.open_tcp_stream("shop.example", 80) as stream:
        await stream.send_all(connection.send(wsproto.events.Request(host="shop.example", target="/")))
        while text != "tea":
            connection.receive_data(await stream.receive_some())
            for event in connection.events():
                if isinstance(event, wsproto.events.AcceptConnection):
                    await stream.send_all(connection.send(wsproto.events.TextMessage("tea")))
                else:
                    text += event.data
    return text


WEBSOCKETS = functools.partial(trio_websocket.serve_websocket, echo_messages, None, 80, None)
PROGRAMS = {
    "httpx": (functools.partial(trio.serve_tcp, web, 80), functools.partial(by_httpx, "http")),
    "https": (
        functools.partial(trio.serve_ssl_over_tcp, web, 80, SERVER_TLS, https_compatible=True),
        functools.partial(by_httpx, "https"),
    ),
    "anyio": (functools.partial(trio.serve_tcp, echo, 80), by_anyio),
    "SSLStream": (functools.partial(trio.serve_ssl_over_tcp, echo, 80, SERVER_TLS), by_ssl_stream),
    "trio-websocket": (WEBSOCKETS, by_trio_websocket),
    "wsproto": (WEBSOCKETS, by_wsproto),
}


async def attempt(ask):
    with trio.move_on_after(2):
        try:
            return await ask()
        except OSError, httpx.ConnectError, trio_websocket.HandshakeError:
            return "refused"
    return "silence"


async def under_faults(name):
    serve, ask = PROGRAMS[name]
    async with open_simulated_network(fragmentation=0.5) as network:

        async def visit():
            return await (await network.run("browser", attempt, ask)).wait()

        shop = await network.run("shop.example", serve)
        seen = [await visit()]
        with network.partition("shop.example", "browser"):
            seen.append(await visit())
        seen.append(await visit())
        for end in (shop.crash, shop.freeze):
            end()
            seen.append(await visit())
            await shop.restart()
            seen.append(await visit())
        shop.pause()
        seen.append(await visit())
        return seen, network.trace.digest


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_meets_faults_and_repeats_with_its_seed(name):
    first, again, other = (run_simulation(under_faults, name, seed=seed) for seed in (1, 1, 2))
    assert first[0] == other[0] == ["tea", "silence", "tea", "refused", "tea", "silence", "tea", "silence"]
    assert first[1] == again[1] != other[1]


async def test_a_crash_resets_open_connections_and_a_pause_delays_them(cluster):
    shop = await cluster.run("shop.example", trio.serve_tcp, echo, 80)
    stream = await trio.open_tcp_stream("shop.example", 80)
    shop.pause()
    await stream.send_all(b"t")
    await trio.sleep(5)
    assert not stream.socket.is_readable()
    shop.resume()
    assert await stream.receive_some() == b"t"
    cluster.network.crash("shop.example")
    assert not shop.running
    with pytest.raises(trio.BrokenResourceError):
        await stream.receive_some()


async def test_datagrams_and_connections_share_a_port(cluster):
    async def serve(task_status):
        await trio.open_tcp_listeners(53)
        with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as own:
            await own.bind(("", 53))
            task_status.started(own.getsockname())
            data, sender = await own.recvfrom(100)
            await own.sendto(data.upper(), sender)

    assert (await cluster.run("names", serve)).started == ("0.0.0.0", 53)
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as own:
        await own.connect(("names", 53))
        await own.send(b"tea")
        assert await own.recv(100) == b"TEA"


async def test_taken_hosts_and_unknown_names_are_errors(cluster):
    await cluster.run("shop", trio.sleep_forever)
    for host in ("shop", "n1", "localhost"):
        with pytest.raises(ConfigError, match=host):
            await cluster.run(host, trio.sleep_forever)
    with pytest.raises(trio.socket.gaierror, match="not a simulated host"):
        await trio.socket.getaddrinfo("nowhere.invalid", 80)


def test_an_error_of_a_program_fails_the_simulation():
    async def fail():
        raise ZeroDivisionError

    async def main():
        async with open_simulated_network() as network:
            await network.run("shop", fail)
            await trio.sleep(1)

    with pytest.RaisesGroup(ZeroDivisionError):
        run_simulation(main, seed=1)


app = Service("app")


@app.on("fetch", idempotent=True)
async def fetch(request: Request) -> str:
    return f"{await attempt(PROGRAMS['httpx'][1])} {time.time() - trio.current_time() - START:.0f}"


async def test_a_handler_has_the_sockets_and_the_clock_of_its_node(cluster):
    shop = await cluster.run("shop.example", trio.serve_tcp, web, 80)
    nodes = await cluster.start(2, app)
    await cluster.settled()
    owner = cluster.owner_of("k")
    (other,) = (node for node in nodes if node is not owner)
    with cluster.clock_skew(60, owner):
        assert await other.node.call(fetch, "k") == await owner.node.call(fetch, "k") == "tea 60"
        with cluster.partition(owner, shop):
            assert await other.node.call(fetch, "k") == await owner.node.call(fetch, "k") == "silence 60"


async def test_a_web_program_gets_a_simulated_node_by_its_state(cluster):
    fastapi = pytest.importorskip("fastapi")
    program = fastapi.FastAPI()

    @program.get("/")
    async def index(mesh=fastapi.Depends(asgi.mesh)):  # noqa: B008
        return await mesh.call(fetch, "k")

    (node,) = await cluster.start(1, app)
    program.state.swimring = node.node
    async with httpx.AsyncClient(transport=httpx.ASGITransport(program)) as client:
        assert (await client.get("http://program/")).json() == "refused 0"


@dataclasses.dataclass
class Plain:
    at: float = dataclasses.field(default_factory=time.time)
    day: datetime.datetime = dataclasses.field(default_factory=datetime.datetime.now)


@attrs.define
class Attrs:
    at: float = attrs.Factory(time.time)
    day: datetime.datetime = attrs.Factory(datetime.datetime.now)


class Model(pydantic.BaseModel):
    at: float = pydantic.Field(default_factory=time.time)
    day: datetime.datetime = pydantic.Field(default_factory=datetime.datetime.now)


async def test_all_clocks_show_the_time_of_the_host(cluster):
    async def read():
        await trio.sleep(100)
        assert time.monotonic() == time.perf_counter_ns() / 1e9 == 100
        assert time.strftime("%Y") == time.asctime()[-4:] == str(datetime.date.today().year) == "2025"
        stamps = [Plain(), Attrs(), Model()]
        dates = [datetime.datetime.now(datetime.UTC), *(stamp.day for stamp in stamps)]
        return {time.time(), time.time_ns() / 1e9, *(one.at for one in stamps), *(one.timestamp() for one in dates)}

    process = await cluster.run("shop", read)
    with cluster.clock_skew(7, process):
        assert await process.wait() == {START + 107}


def test_random_numbers_repeat_with_the_seed_and_differ_by_host_and_life():
    async def draw():
        return [uuid.uuid4(), os.urandom(8), secrets.token_hex(), random.Random().random()]

    async def main():
        async with open_simulated_network() as network:
            return [await draw(), *[await (await network.run(host, draw)).wait() for host in "aab"]]

    first, again, other = (run_simulation(main, seed=seed) for seed in (1, 1, 2))
    assert first == again
    assert len({value for values in first + other for value in values}) == 32


def test_uuid7_has_the_time_of_the_host_whatever_was_drawn_before():
    async def draw():
        return uuid.uuid7()

    real = uuid.uuid7()
    assert run_simulation(draw, seed=1) == run_simulation(draw, seed=1)
    assert run_simulation(draw, seed=1).time == 1000 * START
    assert uuid.uuid7() > real


def test_the_clock_is_real_for_logging_within_allow_and_afterwards(caplog):
    async def main():
        logging.getLogger("tests.programs").warning("noted")
        with allow("the test compares clocks"):
            return time.time(), Model().at

    before = time.time()
    inside = run_simulation(main, seed=1)
    assert before <= caplog.records[0].created <= inside[0] <= inside[1] <= Model().at <= time.time()


def test_blocking_sleep_stays_refused():
    async def main():
        time.sleep(0)  # noqa: ASYNC251

    with pytest.raises(NotRepeatable, match=r"trio\.sleep"):
        run_simulation(main, seed=1)


def test_a_strict_cluster_refuses_sockets():
    async def main():
        async with open_sim_cluster(strict=True):
            await trio.open_tcp_listeners(0, host="127.0.0.1")

    with pytest.RaisesGroup(NotRepeatable, flatten_subgroups=True):
        run_simulation(main, seed=1)


@app.on("skew", idempotent=True)
async def skew(request: Request) -> int:
    return round(time.time() - trio.current_time() - START)


async def test_a_handler_that_never_waits_has_the_clock_of_its_node_too(cluster):
    (node,) = await cluster.start(1, app, skew=60)
    assert [await node.node.call(skew, "k") for _ in range(20)] == [60] * 20


@pytest.mark.slow
def test_a_stored_clock_stays_simulated_after_the_program_has_frozen_its_objects(tmp_path):
    program = tmp_path / "frozen.py"
    program.write_text("""
import datetime, gc
from swimring.testing import run_simulation

now = datetime.datetime.now

async def year():
    return now().year

print(run_simulation(year, seed=1))
gc.freeze()
import wave  # after an import, a simulation searches again
print(run_simulation(year, seed=1))
""")
    assert subprocess.check_output([sys.executable, program], env=ENVIRONMENT).split() == [b"2025"] * 2
