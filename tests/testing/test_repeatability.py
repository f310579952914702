"""A seed repeats whatever the process has done before, or the line that prevents it is refused."""

from __future__ import annotations

import functools
import importlib
import random
import re
import socket
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio
import trustme

from swimring.testing import NotRepeatable, allow, open_simulated_network, run_simulation

pytestmark = pytest.mark.slow

GENERATORS = """
import random
from trio import current_time, sleep

rng = random.Random()
draw = random.Random().random
random.random()

class Ids:
    shared = random.Random()
    def __init__(self):
        self.rng = random.Random()

ids = Ids()

class Tokens(random.SystemRandom): ...

tokens = Tokens()  # it has no state to seed

async def numbers(own=random.Random()):
    await sleep(5)
    return current_time(), rng.random(), draw(), Ids.shared.random(), ids.rng.random(), own.random(), random.random()
"""
LIBRARY = """
import os, sqlite3, tempfile

def write(path): open(path, "w").close()
def append(path): os.close(os.open(path, os.O_WRONLY | os.O_CREAT))
def folder(path): os.makedirs(path)
def database(path): sqlite3.connect(path).close()

def harmless(_path):
    open(__file__).close()
    sqlite3.connect(":memory:").close()
    tempfile.TemporaryFile().close()
"""


@pytest.fixture
def module(tmp_path, monkeypatch):
    """Write a module, of the user or as an installed package; return the function that imports it."""

    def write(source, folder):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "fresh.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path / folder)
        return functools.partial(importlib.import_module, "fresh")

    yield write
    sys.modules.pop("fresh", None)


def test_generators_that_a_module_stores_repeat_whenever_it_was_imported(module):
    load = module(GENERATORS, "project")

    async def main():
        return await load().numbers()

    first = run_simulation(main, seed=1)
    state = load().rng.getstate()
    assert run_simulation(main, seed=1) == first != run_simulation(main, seed=2)
    assert first[0] == 5
    assert len(set(first)) == len(first)
    assert (load().rng.getstate(), load().sleep, load().current_time) == (state, trio.sleep, trio.current_time)
    del sys.modules["fresh"]
    load()
    assert run_simulation(main, seed=1) == first


def test_a_generator_that_the_test_has_seeded_keeps_its_numbers():
    async def main(rng):
        return rng.random()

    assert run_simulation(main, random.Random(42), seed=1) == random.Random(42).random()


@pytest.mark.parametrize("name", ["write", "append", "folder", "database"])
def test_a_library_may_read_files_and_may_not_write_them(module, tmp_path, name):
    library, path = module(LIBRARY, "site-packages")(), tmp_path / "written"

    async def main(function):
        function(path)

    with pytest.raises(
        NotRepeatable, match=f"{re.escape(__file__)}:{main.__code__.co_firstlineno + 1},.* fresh.{name}"
    ):
        run_simulation(main, getattr(library, name), seed=1)
    assert not path.exists()
    run_simulation(main, library.harmless, seed=1)
    with allow("the file is wanted"):
        run_simulation(main, getattr(library, name), seed=1)
    assert path.exists()


def test_an_idle_executor_and_a_socket_from_before_are_refused_unless_allowed():
    async def submit():
        executor.submit(int).result()

    async def send():
        one.sendall(b"x")

    async def send_by_trio():
        await other.send(b"x")

    one, older = socket.socketpair()
    with ThreadPoolExecutor(1) as executor, one, trio.socket.from_stdlib_socket(older) as other:
        executor.submit(int).result()
        for main in (submit, send, send_by_trio):
            with pytest.raises(NotRepeatable, match=f"{re.escape(__file__)}:{main.__code__.co_firstlineno + 1},"):
                run_simulation(main, seed=1)
            with allow("they are real"):
                run_simulation(main, seed=1)


def test_a_socket_of_the_standard_library_binds_no_real_port_and_may_not_block():
    async def main(port):
        async with open_simulated_network():
            with socket.create_server(("127.0.0.1", port)) as own:
                own.accept()

    with socket.create_server(("127.0.0.1", 0)) as real:
        refusal = pytest.RaisesExc(NotRepeatable, match=rf":{main.__code__.co_firstlineno + 3},.*socket\.accept")
        with pytest.RaisesGroup(refusal):
            run_simulation(main, real.getsockname()[1], seed=1)
    with socket.socket() as afterwards:
        assert type(afterwards) is socket.socket


def test_tls_repeats_on_a_link_of_limited_bandwidth_which_still_limits_it():
    authority = trustme.CA()
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.issue_cert("shop.example").configure_cert(server)
    authority.configure_trust(client)

    async def send(stream):
        await stream.send_all(bytes(50_000))
        await stream.aclose()

    async def main():
        async with open_simulated_network() as network:
            await network.run("shop.example", trio.serve_ssl_over_tcp, send, 443, server)
            with network.bandwidth(10_000):
                stream = await trio.open_ssl_over_tcp_stream("shop.example", 443, ssl_context=client)
                assert sum([len(data) async for data in stream]) == 50_000
            return trio.current_time(), network.trace.digest

    [(took, _)] = {run_simulation(main, seed=1) for _ in range(12)}
    assert 5 < took < 5.5
