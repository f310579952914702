"""Threads of `trio.to_thread`, and the event loop of asyncio in one, repeat, and die with their process."""

# ruff: noqa: TID251
from __future__ import annotations

import asyncio
import contextlib
import re
import socket
import threading
import time
import traceback
import uuid

import anyio
import pytest
import trio

from swimring import Request, Service, asyncio_loop
from swimring.storage import open_storage
from swimring.testing import NotRepeatable, allow, open_sim_cluster, run_simulation
from swimring.testing.world.runtime import threads

pytestmark = pytest.mark.slow


def told(main):
    with pytest.raises(BaseException) as failure:
        run_simulation(main, seed=1)
    return "".join(traceback.format_exception(failure.value))


async def race():
    events = []

    def work(name):
        events.append((name, time.monotonic(), uuid.uuid4()))
        time.sleep(3600)
        trio.from_thread.run(trio.sleep, 1)
        anyio.from_thread.run_sync(events.append, (name, time.monotonic(), None))

    async with trio.open_nursery() as nursery:
        for name in "abcd":
            nursery.start_soon(anyio.to_thread.run_sync, work, name)
    return events


def test_threads_run_in_virtual_time_and_in_an_order_that_the_seed_decides():
    before = threading.enumerate()
    first, again, *others = (run_simulation(race, seed=seed) for seed in (1, 1, 2, 3, 4))
    assert first == again
    assert [int(at) for _, at, _ in first] == [0] * 4 + [3601] * 4
    assert len({tuple(name for name, _, _ in events) for events in [first, *others]}) > 1
    assert set(threading.enumerate()) <= set(before)


async def test_a_thread_has_the_clock_of_its_host_and_pauses_and_dies_with_it(cluster):
    ticks = []

    def tick():
        try:
            while True:
                ticks.append(time.time())
                time.sleep(1)
        finally:
            ticks.clear()

    process = await cluster.run("clock", trio.to_thread.run_sync, tick)
    with cluster.clock_skew(500, process):
        await trio.sleep(1.5)
    process.pause()
    await trio.sleep(5)
    process.crash()
    await trio.sleep(5)
    assert [round(at - time.time() + trio.current_time()) for at in ticks] == [500, 501]


async def test_threads_of_a_killed_process_do_not_use_up_the_limiter_of_the_next(cluster):
    async def program(seconds):
        async with trio.open_nursery() as nursery:
            for _ in range(40):
                nursery.start_soon(trio.to_thread.run_sync, time.sleep, seconds[0])

    process = await cluster.run("busy", program, seconds := [1000])
    await trio.sleep(1)
    process.crash()
    seconds[0] = 0
    await process.restart()
    with trio.fail_after(1):
        await process.wait()


async def test_errors_and_cancellations_cross_a_thread(cluster):
    def wait():
        while True:
            time.sleep(1)
            trio.from_thread.check_cancelled()

    with pytest.raises(ZeroDivisionError):
        await trio.to_thread.run_sync(divmod, 1, 0)
    for abandon, took in ((False, 3), (True, 2.5)):
        began = trio.current_time()
        with trio.move_on_after(2.5):
            await trio.to_thread.run_sync(wait, abandon_on_cancel=abandon)
        assert trio.current_time() - began == pytest.approx(took, abs=0.01)


def test_what_cannot_repeat_in_a_thread_names_the_line_of_the_user(tmp_path):
    def save():
        (tmp_path / "file").write_text("tea")

    async def directly():
        await trio.Path(__file__).read_text()

    for main, function in ((lambda: trio.to_thread.run_sync(save), save), (directly, directly)):
        with pytest.raises(NotRepeatable, match=f"{re.escape(__file__)}:{function.__code__.co_firstlineno + 1},"):
            run_simulation(main, seed=1)
    assert not list(tmp_path.iterdir())


def test_a_thread_that_waits_for_a_task_is_refused_and_within_allow_it_runs_beside_the_loop(monkeypatch):
    def wait(event):
        event.wait()

    async def main(block=contextlib.nullcontext):
        event = threading.Event()
        with block():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trio.to_thread.run_sync, wait, event)
                try:
                    await trio.sleep(1)
                finally:
                    event.set()

    monkeypatch.setattr(threads, "BLOCKED_AFTER", 0.5)  # a busy machine may not start the thread sooner
    monkeypatch.setattr(threads, "FREED_AFTER", 0.05)
    assert f":{wait.__code__.co_firstlineno + 1}, in {wait.__qualname__}, calls threading.Event.wait" in told(main)
    run_simulation(main, lambda: allow("the thread waits for a task"), seed=1)


def test_a_short_thread_within_allow_ends_at_the_same_virtual_time_in_each_run(monkeypatch):
    async def main():
        async with open_sim_cluster():  # its timer would let the clock run on
            with allow("real work"):
                await trio.to_thread.run_sync(time.sleep, 0.02)
            return trio.current_time()

    monkeypatch.setattr(threads, "FREED_AFTER", 60)
    assert run_simulation(main, seed=1) == run_simulation(main, seed=1) < 0.01


def test_a_real_storage_of_a_node_is_refused_with_the_line_that_starts_it(tmp_path):
    service = Service("counter")
    service.own_keys(int, durable=True)

    async def main():
        async with open_sim_cluster() as cluster:
            await cluster.start(1, service, storage=f"sqlite:///{tmp_path}/rows")

    assert f"NotRepeatable: {__file__}:{main.__code__.co_firstlineno + 2}, in" in told(main)


def test_an_allowed_write_to_a_file_of_sqlite_takes_the_time_that_the_seed_chooses(tmp_path, monkeypatch):
    async def main(name):
        with allow("a real file"):
            async with open_storage(tmp_path / name, cluster="c") as storage:
                await storage.prepare_records()
        return trio.current_time()

    monkeypatch.setattr(threads, "FREED_AFTER", 60)
    assert 0 < run_simulation(main, "a", seed=1) == run_simulation(main, "b", seed=1) < 0.02


# -------------------------------------------------------------------------------------------------------------- asyncio

shop = Service("shop")
shop.resource(asyncio_loop)
queries = []


async def query(seconds):
    try:
        await asyncio.sleep(seconds)
        return time.time()
    finally:
        queries.append(seconds)


@shop.on("price")
async def price(request: Request, seconds: float) -> float:
    return await asyncio_loop.of(request).run(query, seconds)


async def test_asyncio_has_virtual_time_is_cancelled_with_its_call_and_dies_with_its_node(cluster):
    queries.clear()
    one, two = await cluster.start(2, shop)
    began = time.time()
    assert await one.node.peer("n2").call(price, None, 20.0) == pytest.approx(began + 20, abs=0.1)
    with trio.move_on_after(1):
        await two.node.peer("n1").call(price, None, 30.0)
    await trio.sleep(1)
    with trio.move_on_after(2):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(one.node.peer("n2").call, price, None, 40.0)
            await trio.sleep(1)
            two.freeze()
    await one.drain()
    await trio.sleep(60)
    assert queries == [20, 30]


def test_a_connection_of_asyncio_is_refused_with_its_line():
    async def connect(address):
        await asyncio.open_connection(*address)

    async def main():
        async with open_sim_cluster() as cluster:
            [one] = await cluster.start(1, shop)
            await asyncio_loop.of(one.node).run(connect, listener.getsockname())

    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert f"NotRepeatable: {__file__}:{connect.__code__.co_firstlineno + 1}, in" in told(main)
