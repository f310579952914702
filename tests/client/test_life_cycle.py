"""A client connects at its first use, outlives the cancellation of its tasks, and leaves nothing behind."""

import asyncio
import gc
import inspect
import socket
import time
from contextlib import ExitStack, nullcontext

import anyio
import pytest
import trio

from swimring import ConfigError, NodeClosed, NotJoined, Unreachable
from swimring.asgi import client_lifespan
from swimring.client import Mesh, connect, connect_blocking
from swimring.mux import Limits
from tests.support.calls.client_lab import app, cancel_other_tasks, locks, note, noted, open_lab, other_tasks, ticks
from tests.support.system.free_ports import free_port

pytestmark = pytest.mark.slow

NOWHERE = "127.0.0.1:1"
each_backend = pytest.mark.parametrize("backend", ["asyncio", "trio"])


@pytest.fixture(autouse=True)
def _forget_notes():
    noted.clear()


def cast_of(key):
    return {"ns": "lab", "cmd": "note", "key": key}


def test_a_global_fails_while_its_cluster_is_down_and_then_serves_each_event_loop(run_asyncio, caplog):
    address = f"127.0.0.1:{free_port()}"
    mesh = connect(address)

    async def main():
        for _ in range(2):
            with pytest.raises(Unreachable, match=address):
                await mesh.call(note, "k")
        with pytest.raises(NotJoined):
            _ = mesh.members
        stack.enter_context(open_lab(address))
        assert await mesh.call(note, "k") == "k"

    with ExitStack() as stack:
        run_asyncio(main())
        assert run_asyncio(mesh.call(note, "again")) == "again"
    assert caplog.text.count(f"no node answers at {address}") == 1


def test_a_global_can_be_inspected_without_an_event_loop():
    mesh = connect(NOWHERE)
    assert "call" in dict(inspect.getmembers(mesh))
    assert "not connected" in repr(mesh)


def test_callers_share_one_attempt_which_none_can_cancel(lab, run_asyncio):
    mesh = connect(lab)

    async def main():
        first, *others = [asyncio.create_task(mesh.call(note, "k")) for _ in range(20)]
        await asyncio.sleep(0)
        first.cancel()
        await asyncio.gather(*others)
        assert [task.get_name() for task in other_tasks()].count("swimring client") == 1

    run_asyncio(main())


def test_a_time_limit_includes_the_wait_for_a_connection(run_asyncio):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(TimeoutError, match=f"no node has answered yet at {address}"):
            run_asyncio(connect(address).within(0.1).call(note, "k"))


@each_backend
def test_a_lazy_block_opens_while_the_cluster_is_down(backend):
    async def main():
        async with connect(NOWHERE, lazy=True) as mesh, client_lifespan(NOWHERE, lazy=True)(None):
            with pytest.raises(Unreachable):
                await mesh.call(note, "k")
        with pytest.raises(NodeClosed):
            await mesh.wait_ring(app, nodes=1)

    anyio.run(main, backend=backend)


@each_backend
def test_a_block_is_strict(lab, backend):
    @connect(lab)
    async def decorated():
        raise KeyError

    async def main():
        with pytest.raises(NotJoined):
            async with connect(NOWHERE):
                pass
        async with connect(lab) as mesh:
            assert isinstance(mesh, Mesh)
        assert mesh.members
        with pytest.raises(NodeClosed):
            await mesh.call(note, "k")
        with pytest.raises(KeyError):
            await decorated()
        with pytest.raises(TypeError, match="async with connect"):
            await connect(lab)

    anyio.run(main, backend=backend)


def test_on_trio_a_client_needs_its_block():
    with pytest.raises(ConfigError, match="async with connect"):
        trio.run(connect(NOWHERE).call, note, "k")


@each_backend
def test_aclose_delivers_the_casts_and_a_new_block_opens_the_client_again(lab, backend):
    mesh = connect(lab)

    async def main():
        async with mesh if backend == "trio" else nullcontext():
            await mesh.cast(cast_of("cast"))
            await mesh.aclose()
            assert backend == "trio" or not other_tasks()
            with pytest.raises(NodeClosed):
                await mesh.call(note, "k")
        async with mesh:
            await mesh.call(note, "call")

    anyio.run(main, backend=backend)
    assert noted == ["cast", "call"]


def test_only_a_use_reconnects_after_all_tasks_were_cancelled(lab, run_asyncio):
    mesh = connect(lab)

    async def main():
        for _ in range(3):
            await mesh.call(note, "k")
            cancelled = cancel_other_tasks()
        await asyncio.wait(cancelled)
        assert not other_tasks()
        assert mesh.counters() == {"calls": 3, "retries": 0}

    run_asyncio(main())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # of anyio, for a task that has not begun
def test_a_cancellation_of_all_tasks_during_an_attempt_leaves_a_usable_client(lab, run_asyncio):
    async def main():
        for iterations in range(30):
            mesh = connect(lab)
            first = asyncio.create_task(mesh.call(note, "k"))
            for _ in range(iterations):
                await asyncio.sleep(0)
            cancel_other_tasks()
            assert await mesh.call(note, "k") == "k"
            await mesh.aclose()
            await asyncio.wait([first])
            assert not other_tasks()

    gc.disable()  # Python fails to issue that warning if it collects inside the constructor of a named tuple
    try:
        run_asyncio(main())
    finally:
        gc.collect()
        gc.enable()


async def start_worker(mesh):
    holds = asyncio.Event()

    async def work():
        try:
            async with locks.hold(mesh, "k"):
                holds.set()
                await anyio.sleep_forever()
        finally:
            await mesh.call(note, "last words")

    worker = asyncio.create_task(work())
    await holds.wait()
    return worker


async def stop_by_cancelling(address):
    async with connect(address) as mesh:
        worker = await start_worker(mesh)
        await asyncio.wait(cancel_other_tasks())
    return worker


async def stop_by_returning(address):
    return await start_worker(connect(address))


@pytest.mark.parametrize("program", [stop_by_cancelling, stop_by_returning])
def test_the_clean_up_of_a_cancelled_worker_reaches_the_cluster(lab, run_asyncio, program):
    assert run_asyncio(program(lab)).cancelled()
    assert noted == ["last words"]
    assert not run_asyncio(locks.holders(connect(lab), "k"))


def test_aclose_ends_a_global_that_is_first_used_while_the_event_loop_ends(lab, run_asyncio):
    mesh = connect(lab)

    async def work():
        try:
            await anyio.sleep_forever()
        finally:
            await mesh.call(note, "last words")
            await mesh.aclose()

    async def main():
        worker = asyncio.create_task(work())
        await asyncio.sleep(0)
        return worker

    assert run_asyncio(main()).cancelled()
    assert noted == ["last words"]


@pytest.mark.crashes_on_purpose
def test_a_blocking_client_logs_a_crash_and_goes_on(lab, monkeypatch, caplog):
    async def crash(_self):
        monkeypatch.undo()
        raise ZeroDivisionError

    monkeypatch.setattr("swimring.client.topology_watcher.TopologyWatcher.run", crash)
    with connect_blocking(lab) as mesh:
        mesh.run(lambda _mesh: anyio.wait_all_tasks_blocked())
        assert mesh.call(note, "k") == "k"
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.slow
def test_a_block_reconnects_to_a_known_member_and_is_closed_without_any():
    async def main():
        async with connect(seed) as mesh:
            second.enter_context(open_lab(join=seed))
            await mesh.wait_ring(app, nodes=2)
            await asyncio.wait(cancel_other_tasks())
            first.close()
            assert await mesh.call(note, "k") == "k"
            await asyncio.wait(cancel_other_tasks())
            second.close()
            with pytest.raises(NodeClosed, match=f"cancelled, and no node answers at {seed}"):
                await mesh.call(note, "k")

    with ExitStack() as first, ExitStack() as second:
        seed = first.enter_context(open_lab())
        asyncio.run(main())


def test_a_dropped_client_ends_after_its_last_open_call(lab, run_asyncio):
    async def main():
        async with connect(lab).open(ticks, "k") as items:
            gc.collect()
            assert [await anext(items), await anext(items)] == [0, 1]
        await asyncio.wait(other_tasks())

    run_asyncio(main())


@pytest.mark.slow
def test_the_first_call_and_cast_after_a_stall_arrive(run_asyncio):
    limits = Limits(idle_interval=0.3, idle_patience=0.3)

    async def main():
        async with connect(address, limits=limits) as calling, connect(address, limits=limits) as casting:
            time.sleep(1.2)  # noqa: ASYNC251, TID251 - the stall, in which the node hangs up
            await calling.call(note, "call")
            time.sleep(1.2)  # noqa: ASYNC251, TID251 - the same
            await casting.cast(cast_of("cast"))

    with open_lab(limits=limits) as address:
        run_asyncio(main())
    assert noted == ["call", "cast"]
