"""A link belongs to one process and one event loop, and goes with them. An interrupted block counts as failed."""

import asyncio
import gc
import queue
import socket
import subprocess
import sys
import warnings
import weakref
from contextlib import closing, suppress

import anyio
import pytest

from swimring import Reply, Request, Service, open_node
from swimring.client import connect, connect_blocking
from swimring.recipes import Locks
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment
from tests.support.system.trio_thread import open_in_thread

pytestmark = pytest.mark.slow

app = Service("links")
locks = Locks("locks", replicas=1)
counts = app.own_keys(int, replicas=0)
arrived = queue.SimpleQueue()


@app.on("add", once=True)
async def add(request: Request) -> int:
    counts.of(request).state += 1
    return counts.of(request).state


@app.on("tell")
async def tell(request: Request) -> None:
    arrived.put(request.key_text)


@app.on("upload")
async def upload(request: Request) -> Reply[None]:
    async def store(stream):
        outcome = "aborted"
        try:
            async for _ in stream:
                arrived.put("a part")
            outcome = "stored"
        finally:
            arrived.put(outcome)

    return Reply(None, streams={"file": store})


@pytest.fixture(scope="module")
def address():
    with open_in_thread(lambda: open_node(app, locks, listen="127.0.0.1:0", join=["127.0.0.1:1"], expect=1)) as node:
        yield str(node.me.address)


def output_of(program, address):
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, address]
    ended = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=HANGS, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
    return ended.stdout.split()


INHERITED_LOOP = """
import asyncio, ctypes, os, sys
from swimring.client import connect

async def add(mesh):
    print(await mesh.request({"ns": "links", "cmd": "add", "key": "forks"}, once=True, within=60), flush=True)

loop = asyncio.new_event_loop()
shared = connect(sys.argv[1])
of_block = loop.run_until_complete(shared.__aenter__())
loop.run_until_complete(add(shared))
for fork in os.fork, ctypes.PyDLL(None).fork:  # the second runs no hooks, as in uWSGI
    for mesh in shared, of_block:
        if not fork():
            loop.run_until_complete(add(mesh))
            os._exit(0)
        os.wait()
loop.run_until_complete(add(shared))
print(of_block.counters()["retries"])
loop.run_until_complete(shared.__aexit__(None, None, None))
"""


def test_each_call_of_children_that_inherit_the_event_loop_counts_and_the_parent_keeps_its_connection(address):
    *totals, retries = output_of(INHERITED_LOOP, address)
    assert totals == list("123456")
    assert retries == "0"


GEVENT = """
import gevent.monkey; gevent.monkey.patch_all()
import asyncio, os, sys
from swimring.client import connect_blocking

async def set_timer(_mesh):
    asyncio.get_running_loop().call_later(0.05, lambda: os.getpid() == parent or print("inherited", flush=True))

def add():
    print(mesh.request({"ns": "links", "cmd": "add", "key": "gevent"}, once=True), flush=True)

parent = os.getpid()
mesh = connect_blocking(sys.argv[1])
mesh.run(set_timer)
if not (child := os.fork()):
    gevent.sleep(0.1)
    add()
    os._exit(0)
os.waitpid(child, 0)
add()
"""


def test_under_gevent_the_event_loop_of_the_parent_does_not_run_in_a_child(address):
    pytest.importorskip("gevent")
    assert output_of(GEVENT, address) == ["1", "2"]


@pytest.mark.parametrize("closes_generators", [False, True])
@pytest.mark.parametrize("is_global", [False, True])
def test_closed_event_loops_leave_no_socket_and_no_memory(address, is_global, closes_generators, caplog):
    address = address.replace("127.0.0.1", "localhost")
    shared = connect(address)
    loops = weakref.WeakSet()
    sockets = []

    async def view():
        mesh = shared if is_global else connect(address)
        await mesh.within(HANGS).call(add, "k")
        sockets.extend(connection._socket for connection in mesh._pool._all)

    for iterations in range(8):  # a dropped client is at another step of its end each time
        with closing(asyncio.new_event_loop()) as loop:
            loops.add(loop)
            loop.run_until_complete(view())
            for _ in range(iterations):
                loop.stop()
                loop.run_forever()
            if closes_generators:
                loop.run_until_complete(loop.shutdown_asyncgens())
    del loop
    asyncio.run(view())
    assert [opened.fileno() for opened in sockets] == [-1] * 9
    gc.collect()
    assert not loops
    assert not [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]


def test_the_casts_of_closed_event_loops_arrive(address):
    mesh = connect(address)

    async def view(key):
        await mesh.cast({"ns": "links", "cmd": "tell", "key": key})
        await anyio.wait_all_tasks_blocked()
        return [connection._socket for connection in mesh._pool._all]

    sockets = []
    for key in "abc":
        with closing(asyncio.new_event_loop()) as loop:
            sockets += loop.run_until_complete(view(key))
    assert {arrived.get(timeout=HANGS) for _ in range(3)} == set("abc")
    for _ in range(100):  # each new loop closes the sockets on which the node has hung up
        asyncio.run(mesh.call(add, "k"))
        sockets = [opened for opened in sockets if opened.fileno() != -1]
        if not sockets:
            break
    assert not sockets


@pytest.mark.parametrize(
    ("error", "sends_eof", "outcome"),
    [
        (KeyboardInterrupt(), False, "aborted"),
        (SystemExit(1), False, "aborted"),
        (SystemExit(""), False, "aborted"),
        (KeyboardInterrupt(), True, "stored"),
        (SystemExit(0), False, "stored"),
        (SystemExit(), False, "stored"),
        (GeneratorExit(), False, "stored"),
    ],
    ids=repr,
)
def test_an_interrupted_blocking_upload_is_aborted(address, error, sends_eof, outcome):
    with connect_blocking(address) as mesh:
        with pytest.raises(type(error)), mesh.open(upload, "k") as call:
            stream = call.result().streams["file"]
            stream.send(b"half")
            assert arrived.get(timeout=HANGS) == "a part"
            if sends_eof:
                stream.send_eof()
            raise error
        assert arrived.get(timeout=HANGS) == outcome


def test_an_interrupted_blocking_block_releases_its_lock(address):
    with connect_blocking(address) as mesh:
        with suppress(KeyboardInterrupt), mesh.enter(locks.hold, "report"):
            raise KeyboardInterrupt
        assert mesh.run(locks.holder, "report") is None


def test_an_event_loop_that_is_closed_during_a_handshake_reports_no_outage(address, caplog):
    async def give_up(mesh, listener):
        call = asyncio.ensure_future(mesh.call(add, "k"))
        accepted, _ = await loop.sock_accept(listener)
        await loop.sock_recv(accepted, 4096)
        call.cancel()
        await asyncio.wait([call])
        return accepted

    with socket.create_server(("127.0.0.1", 0)) as listener, closing(asyncio.new_event_loop()) as loop:
        listener.setblocking(False)
        mesh = connect(f"127.0.0.1:{listener.getsockname()[1]}")
        accepted = loop.run_until_complete(give_up(mesh, listener))
    with accepted, warnings.catch_warnings(action="ignore", category=ResourceWarning):
        asyncio.run(connect(address).call(add, "k"))
        del mesh
        gc.collect()
        accepted.settimeout(HANGS)
        assert accepted.recv(4096) == b""
    assert not [record.getMessage() for record in caplog.records if record.name == "swimring.client"]
