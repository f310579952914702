"""The blocking client under signals, forks and the garbage collector, and with ordinary iterators."""

import _thread
import copy
import gc
import itertools
import logging
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import anyio
import anyio._backends._asyncio
import pytest
import trio

from swimring import LocalProtocolError, NotJoined, Objects, Unreachable
from swimring._internal import platforms
from swimring.client import blocking_sources, connect_blocking
from swimring.recipes import Locks
from tests.support.calls.client_lab import download, has_row, locks, note, open_lab, size, ticks, total
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import environment

pytestmark = pytest.mark.slow


@pytest.fixture
def mesh(lab):
    with connect_blocking(lab) as opened:
        yield opened


def threads_named(name):
    return {thread for thread in threading.enumerate() if thread.name == name}


def wait_ended(threads):
    assert threads
    for thread in threads:
        for _ in range(int(HANGS)):
            thread.join(1)
            if not thread.is_alive():
                break
            gc.collect()  # the traceback of a block that was left can keep its client
        assert not thread.is_alive()


def test_a_lazy_block_opens_without_a_node_and_its_call_raises_both_errors():
    with connect_blocking("127.0.0.1:1", lazy=True) as mesh, pytest.raises(Unreachable) as raised:
        mesh.call(note, "k")
    assert isinstance(raised.value, NotJoined)


@pytest.mark.slow
def test_a_lazy_client_waits_for_the_ring_of_a_cluster_that_starts_later(monkeypatch):
    has_failed = threading.Event()
    monkeypatch.setattr(logging.getLogger("swimring.client"), "filters", [lambda _record: has_failed.set()])
    address = f"127.0.0.1:{free_port()}"
    with ThreadPoolExecutor(1) as pool, connect_blocking(address, lazy=True) as mesh:
        ring = pool.submit(mesh.wait_ring, "lab", nodes=1)
        assert has_failed.wait(HANGS)
        with open_lab(address):
            assert len(ring.result()) == 1


def call(mesh):
    assert mesh.call(note, "k") == "k"


def hold(mesh):
    with mesh.enter(locks.hold, "interrupted"):
        pass


@pytest.mark.slow
@pytest.mark.parametrize("use", [call, hold])
def test_an_error_at_each_step_of_a_waiting_thread_comes_out_and_the_client_goes_on(mesh, use):
    """Python runs signal handlers where a function begins or one in C has returned, and so does a profiler."""

    def interrupt(_frame, event, _argument):
        nonlocal left
        if event in {"call", "c_return"}:
            left -= 1
            if left == 0:
                raise TimeoutError  # an OSError, which code around a socket could swallow

    for point in itertools.count(1):
        left = point
        gc.disable()  # an error in a finalizer is ignored
        try:
            sys.setprofile(interrupt)
            use(mesh)
        except TimeoutError:
            pass
        else:
            break
        finally:
            sys.setprofile(None)
            gc.enable()
        use(mesh.within(HANGS))
    assert left > 0
    assert point > 20


@pytest.mark.slow
def test_it_works_with_an_anyio_that_lacks_create_task(lab, monkeypatch):
    group = anyio._backends._asyncio.TaskGroup
    create_task = group.create_task
    monkeypatch.setattr(group, "start_soon", lambda tasks, run, *args, name=None: create_task(tasks, run(*args)))
    monkeypatch.delattr(group, "create_task")
    monkeypatch.delattr(anyio.abc.TaskGroup, "create_task")
    with connect_blocking(lab) as mesh:
        call(mesh)


@pytest.mark.slow
def test_ctrl_c_ends_a_call_although_the_signal_wakes_no_thread_as_on_windows(mesh, monkeypatch):
    monkeypatch.setattr(platforms, "_is_unix", lambda: False)
    is_cancelled = threading.Event()

    async def interrupt_and_wait(_caller):
        await anyio.wait_all_tasks_blocked()
        _thread.interrupt_main()  # it only sets the flag that the next instruction of the main thread looks at
        try:
            await anyio.sleep(HANGS)
        except anyio.get_cancelled_exc_class():
            is_cancelled.set()
            raise

    with pytest.raises(KeyboardInterrupt):
        mesh.run(interrupt_and_wait)
    assert is_cancelled.wait(HANGS)


def test_a_client_ends_when_its_last_part_is_dropped(lab):
    before = threads_named("swimring")
    callers = [connect_blocking(lab).within(HANGS), copy.copy(connect_blocking(lab))]
    with connect_blocking(lab).open(ticks, "k") as items:
        for number in range(2):
            assert [caller.call(note, "k") for caller in callers] == ["k", "k"]
            assert next(items) == number
            gc.collect()
        threads = threads_named("swimring") - before
    del callers, items
    assert len(threads) == 3
    wait_ended(threads)


def test_it_works_where_the_context_names_trio(mesh):
    async def main():
        call(mesh)
        await anyio.to_thread.run_sync(call, mesh)
        await trio.to_thread.run_sync(call, mesh)

    anyio.run(main, backend="trio")


@pytest.mark.slow
def test_a_thread_that_waits_for_its_own_lock_is_warned_and_gets_it_when_another_has_left_it(mesh, monkeypatch):
    async def keep(*_):
        await anyio.sleep_forever()

    def leave_first(record):
        if record.event == "lock.reentered":
            warned.append(record)
            threading.Thread(target=first.close).start()

    monkeypatch.setattr(Locks, "_keep_renewing", keep)
    monkeypatch.setattr(logging.getLogger("swimring.recipes"), "filters", [leave_first])
    impatient = Locks("locks", lease=2, replicas=1)  # the node keeps its longer lease
    warned = []
    first = ExitStack()
    first.enter_context(mesh.enter(impatient.hold, "k"))
    with mesh.enter(impatient.hold, "k"):
        assert warned


def test_an_iterator_may_be_bound_to_its_thread_and_reuse_its_object(mesh):
    def rows():
        row = {}
        database = sqlite3.connect(":memory:")
        for (row["n"],) in database.execute("VALUES (1), (2), (3)"):
            yield row
        database.close()

    assert mesh.call(total.with_streams(rows=Objects(rows())), "k") == 6
    assert mesh.call(size.with_streams(file=iter([b"", *[bytes(100_000)] * 30])), "k") == 3_000_000


def test_an_iterator_that_blocks_delays_neither_its_earlier_items_nor_other_calls(mesh):
    goes_on = threading.Event()
    has_row.clear()

    def rows():
        yield {"n": 1}
        assert goes_on.wait(HANGS)

    with ThreadPoolExecutor(1) as pool:
        upload = pool.submit(mesh.call, total.with_streams(rows=Objects(rows())), "k")
        assert has_row.wait(HANGS)
        call(mesh)
        goes_on.set()
        assert upload.result() == 1


def test_the_error_of_an_iterator_or_of_its_item_fails_the_call(mesh):
    with pytest.raises(ZeroDivisionError):
        mesh.call(total.with_streams(rows=Objects({"n": 1 // n} for n in (1, 0))), "k")
    with pytest.raises(LocalProtocolError, match="an item to be sent"):
        mesh.call(total.with_streams(rows=Objects(iter(["text"]), int)), "k")


def test_an_endless_iterator_that_is_not_read_waits_and_its_thread_ends_with_the_call(mesh):
    chunks = itertools.repeat(bytes(100_000), 1000)
    with mesh.open(ticks.with_streams(file=chunks), "k") as items:
        assert [next(items), next(items)] == [0, 1]
        threads = threads_named("swimring source")
    wait_ended(threads)
    assert len(list(chunks)) > 900


def fail_in_a_call(mesh, endpoint):
    with pytest.raises(KeyError):
        mesh.call(endpoint, "k")


def fail_in_a_block(mesh, endpoint):
    with pytest.raises(KeyError), mesh.open(endpoint, "k") as call:
        call.result()


def fail_and_catch_in_a_block(mesh, endpoint):
    with mesh.open(endpoint, "k") as call, pytest.raises(KeyError):
        call.result()


@pytest.mark.parametrize("fail", [fail_in_a_call, fail_in_a_block, fail_and_catch_in_a_block])
def test_a_failed_call_ends_after_its_thread_has_left_the_iterator(mesh, monkeypatch, fail):
    monkeypatch.setattr(blocking_sources, "_PIECE_WITHIN", HANGS)
    is_reading = False

    def rows():
        nonlocal is_reading
        yield {"lacks": "n"}
        is_reading = True
        threading.Event().wait(0.1)  # the disk
        is_reading = False
        yield {"n": 1}

    fail(mesh, total.with_streams(rows=Objects(rows())))
    assert not is_reading


@pytest.mark.parametrize("fails", [True, False])
def test_an_overdue_piece_is_logged_only_if_its_call_has_failed(mesh, monkeypatch, caplog, fails):
    monkeypatch.setattr(blocking_sources, "_PIECE_WITHIN", 0 if fails else 2 * HANGS)
    is_asked = threading.Event()
    may_yield = threading.Event()

    def chunks():
        is_asked.set()
        assert may_yield.wait(HANGS)
        yield b"late"

    with suppress(KeyError), mesh.open(size.with_streams(file=chunks()), "k"):
        assert is_asked.wait(HANGS)
        if fails:
            raise KeyError
    threads = threads_named("swimring source")
    may_yield.set()
    wait_ended(threads)
    assert [record.event for record in caplog.records if record.name == "swimring.client"] == ["source.late"] * fails


def test_the_stream_of_a_reply_blocks_but_stays_async_inside_run(mesh):
    async def iterate(_caller, stream):
        async with stream:
            return b"".join([chunk async for chunk in stream])

    for read in (
        b"".join,
        lambda stream: stream.receive(),
        lambda stream: mesh.run(iterate, stream),
        lambda stream: mesh.run(lambda _caller: stream.receive()),
    ):
        with mesh.open(download, "k") as opened:
            assert read(opened.result().streams["file"]) == b"ab"


START = """
import asyncio, atexit, contextlib, os, signal, sys, threading, warnings
from collections.abc import AsyncIterator
from swimring import NodeClosed, Request, Service
from swimring.client import connect_blocking
warnings.simplefilter("ignore", DeprecationWarning)
app, mesh = Service("lab"), connect_blocking(sys.argv[1])
@app.on("ticks")
async def ticks(request: Request) -> AsyncIterator[int]: yield 0
@app.on("size")
async def size(request: Request) -> int: ...
def call(): assert mesh.call(size.with_streams(file=iter([b"a", b"b"])), "k") == 2
def wait():
    with contextlib.suppress(NodeClosed): mesh.run(lambda _: asyncio.sleep(999))
def items():
    with mesh.open(ticks, "k") as opened: yield from opened
call()
assert "trio" not in sys.modules
"""
GEVENT = "import gevent.monkey; gevent.monkey.patch_all()"
GREENLETS = """
with gevent.Timeout(0.1, False): wait()
with gevent.Timeout(0.1, False): list(items())
waiting = gevent.spawn(wait); gevent.sleep(0.1); waiting.kill()
gevent.joinall([gevent.spawn(call) for _ in range(20)], raise_error=True)
"""
FORK = """
with mesh.open(ticks, "k") as kept:
    if child := os.fork():
        assert os.waitpid(child, 0)[1] == 0 and next(kept) == 0
call()
"""
EXIT = """
kept = items(); next(kept)
threading.Thread(target=wait, daemon=True).start()
threading.Timer(0.1, call).start(); atexit.register(call)
"""
SIGNAL = """
signal.signal(signal.SIGALRM, lambda *_: (call(), mesh.close())); signal.setitimer(signal.ITIMER_REAL, 0.1)
wait()
"""
PROGRAMS = {
    "fork": START + FORK,
    "exit": START + EXIT,
    "signal": START + SIGNAL,
    "gevent": GEVENT + START + GREENLETS + EXIT,
}


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_a_program_ends_by_itself_and_prints_no_error(lab, program):
    command = [sys.executable, "-c", program, lab]
    done = subprocess.run(command, capture_output=True, text=True, env=environment(), timeout=HANGS, check=False)
    assert (done.returncode, done.stderr) == (0, "")
