"""The functions that a simulation replaces act as the real ones, during the run and after it."""
# ruff: noqa: TID251 - these are the clocks of a user's program

import asyncio
import copy
import dataclasses
import logging
import random
import socket
import time
import uuid
from time import monotonic

import freezegun
import pydantic
import pytest
import trio
import trio.testing
from trio import sleep

from swimring import Request, Service, asyncio_loop
from swimring.testing import open_simulated_network, run_simulation

PATCHED = [
    (time, "time"), (time, "sleep"), (trio, "sleep"), (trio, "sleep_until"), (trio, "current_time"), (uuid, "uuid4"),
    (random, "seed"), (socket, "getaddrinfo"), (socket.socket, "send"),
]  # fmt: skip


async def sleep_a_minute():
    """Return how far the clock of Trio and the date have moved."""
    began, date = trio.current_time(), time.time()
    with trio.fail_after(100):
        await trio.sleep(30)
        await trio.sleep_until(began + 60)
    return round(trio.current_time() - began), round(time.time() - date)


def test_a_patch_that_is_undone_after_its_run_spoils_no_later_one(monkeypatch):
    async def patch():
        async with open_simulated_network():
            for owner, name in PATCHED:
                monkeypatch.setattr(owner, name, getattr(owner, name))

    originals = [vars(owner).get(name) for owner, name in PATCHED]
    run_simulation(patch, seed=0)
    monkeypatch.undo()
    in_plain_trio, _ = trio.run(sleep_a_minute, clock=trio.testing.MockClock(autojump_threshold=0))
    assert in_plain_trio == 60
    assert run_simulation(sleep_a_minute, seed=0) == (60, 60)
    assert [vars(owner).get(name) for owner, name in PATCHED] == originals


def test_each_run_begins_with_the_simulated_clock_although_the_last_has_patched_it(monkeypatch):
    async def main():
        assert await sleep_a_minute() == (60, 60)
        monkeypatch.setattr(time, "time", lambda: 5.0)

    run_simulation(main, seed=0)
    run_simulation(main, seed=0)
    monkeypatch.undo()
    assert run_simulation(sleep_a_minute, seed=0) == (60, 60)


@pytest.mark.parametrize("strict", [False, True])
def test_a_class_can_store_a_built_in_function(strict):
    record = logging.makeLogRecord({"created": 3600})

    async def main():
        class InUtc(logging.Formatter):
            converter = time.gmtime

        assert InUtc().formatTime(record, "%H") == "01"
        assert copy.deepcopy(time.gmtime) is time.gmtime
        return InUtc()

    assert run_simulation(main, seed=0, strict=strict).formatTime(record, "%H") == "01"


def test_a_copy_of_trios_clock_runs_on():
    async def main():
        @dataclasses.dataclass
        class Timer:
            clock: object = trio.current_time

        timers = copy.deepcopy([Timer(), Timer(trio.current_time)])
        began = trio.current_time()
        await trio.sleep(60)
        return [timer.clock() - began for timer in timers]

    assert run_simulation(main, seed=0) == [60, 60]


@pytest.mark.slow
async def test_a_clock_that_was_imported_by_name_runs_on_under_freezegun(cluster):
    with freezegun.freeze_time("2040-01-01"):
        began = monotonic()
        await trio.sleep(10)
        assert round(monotonic() - began) == 10


@pytest.mark.parametrize("way", ["trio", "imported", "thread", "asyncio"])
async def test_the_shortest_sleep_moves_the_clocks(cluster, way):
    app = Service("bucket")
    app.resource(asyncio_loop)

    async def measure(pause):
        date = time.time()
        await pause(1e-20)
        return time.time() - date

    def measure_in_thread():
        date = time.time()
        time.sleep(1e-20)
        return time.time() - date

    @app.on("wait")
    async def wait(request: Request) -> float:
        if way == "asyncio":
            return await asyncio_loop.of(request).run(measure, asyncio.sleep)
        if way == "thread":
            return await trio.to_thread.run_sync(measure_in_thread)
        return await measure(trio.sleep if way == "trio" else sleep)

    [only] = await cluster.start(1, app)
    assert 0 < await only.node.call(wait, "a") < 1e-5


def test_a_model_may_keep_the_clock_of_trio_without_an_annotation():
    async def main():
        class Timer(pydantic.BaseModel):
            clock = trio.current_time

        await trio.sleep(5)
        assert Timer.clock() == trio.current_time()

    run_simulation(main, seed=0)
