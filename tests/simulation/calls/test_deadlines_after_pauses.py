"""A pause of its node takes no time from a call, and yet no handler gets more time than its caller has."""

import gc
import weakref
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
import trio

from swimring import CallError, Request, Service
from tests.support.calls.caller_and_servers import with_a_caller
from tests.support.calls.overload import compute


class Device:
    """A service that notes when its last handler has ended."""

    def __init__(self):
        self.app = Service("device")
        self.ended_at = None

        @self.app.on("wait")
        async def wait(request: Request, seconds: float) -> None:
            try:
                await trio.sleep(seconds)
            finally:
                self.ended_at = trio.current_time()

        @self.app.on("beat")
        async def beat(request: Request, count: int) -> AsyncIterator[int]:
            try:
                for number in range(count):
                    yield number
                    await trio.sleep(0.1)
            finally:
                self.ended_at = trio.current_time()

        self.wait, self.beat = wait, beat

    async def connect(self, caller):
        await caller.call(self.wait, None, 0)
        await trio.sleep(3)
        self.ended_at = None

    async def listen(self, caller, count):
        """Read with an idle time-out of 2 s, and return its scope."""
        with trio.move_on_after(2) as idle:
            async with caller.open(self.beat, None, count) as items:
                async for _ in items:
                    idle.relative_deadline = 2
        return idle


async def pause(cluster, seconds, after=0):
    server = cluster.running[0]
    await trio.sleep(after)
    server.pause()
    await trio.sleep(seconds)
    server.resume()


async def cut(cluster, after):
    await trio.sleep(after)
    with cluster.partition(cluster.running[:1], cluster.running[1:]):
        await trio.sleep(4)


@pytest.mark.parametrize("paused", [0.8, 1.5])
def test_a_call_at_the_end_of_a_pause_has_its_whole_time_and_ends_by_its_own_scope(seed, paused):
    device = Device()

    @with_a_caller(device.app, seed=seed)
    async def _(caller, cluster):
        async def call(after, needs):
            await trio.sleep(paused + after)
            with trio.move_on_after(2) as scope:
                await caller.call(device.wait, None, needs)
            assert scope.cancelled_caught == (needs > 2)

        await device.connect(caller)
        with cluster.latency(0.001, 0.02):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pause, cluster, paused)
                for after in (-0.1, -0.05, 0, 0.01, 0.03, 0.1, 0.2):
                    nursery.start_soon(call, after, 1.8)
                    nursery.start_soon(call, after, 1000)


@pytest.mark.parametrize(("paused", "cut_after"), [(0.8, 0), (0.8, 0.3), (1.5, 0), (1.5, 0.3)])
def test_a_paused_handler_ends_by_the_deadline_of_a_caller_that_cannot_cancel_it(seed, paused, cut_after):
    device = Device()

    @with_a_caller(device.app, seed=seed)
    async def _(caller, cluster):
        await device.connect(caller)
        with cluster.latency(0.05, 0.1):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pause, cluster, paused)
                nursery.start_soon(cut, cluster, paused + cut_after)
                with suppress(CallError), trio.move_on_after(2) as scope:
                    await caller.call(device.wait, None, 1000)
        assert device.ended_at <= scope.deadline + 0.001  # the wire rounds up to milliseconds


def test_an_idle_time_out_outlasts_a_shorter_pause(seed):
    device = Device()

    @with_a_caller(device.app, seed=seed)
    async def _(caller, cluster):
        for attempt in range(8):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pause, cluster, 1.5, 2 + attempt * 0.13)
                assert not (await device.listen(caller, 40)).cancelled_caught


def test_an_idle_time_out_ends_the_handler_in_a_partition(seed):
    device = Device()

    @with_a_caller(device.app, seed=seed)
    async def _(caller, cluster):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cut, cluster, 5.1)
            idle = await device.listen(caller, 300)
        assert -0.5 < device.ended_at - idle.deadline < 0.05


@pytest.mark.parametrize("paused", [0, 1.2])
@pytest.mark.swimring_allow_gaps
def test_a_moved_limit_around_only_the_start_of_a_task_ends_the_handler(seed, paused):
    device = Device()

    @with_a_caller(device.app, seed=seed)
    async def _(caller, cluster):
        async def read(task_status):
            with suppress(CallError):
                async with caller.open(device.beat, None, 300) as items:
                    task_status.started()
                    async for _ in items:
                        pass

        async with trio.open_nursery() as nursery:
            with trio.fail_after(5) as limit:
                await nursery.start(read)
                limit.deadline += 1
            await pause(cluster, paused)
        assert device.ended_at == pytest.approx(limit.deadline, abs=0.05)


@pytest.mark.parametrize("has_state", [False, True])
@pytest.mark.parametrize("calls", [1, 50])
def test_the_variables_of_a_cancelled_handler_need_no_garbage_collection(has_state, calls):
    app, alive, begun = Service("app"), weakref.WeakSet(), []
    counters = app.own_keys(list[int], replicas=0) if has_state else None

    class Buffer:
        pass

    @app.on("hang", once=False, shared=has_state)
    async def hang(request: Request) -> None:
        buffer = Buffer()
        alive.add(buffer)
        begun.append(counters and len(counters.of(request).state))
        compute(0.002)
        await trio.sleep_forever()

    @with_a_caller(app)
    async def _(caller, cluster):
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            async with trio.open_nursery() as nursery:
                for number in range(calls):
                    nursery.start_soon(caller.call, hang, f"k{number}")
                await trio.sleep(1)
                nursery.cancel_scope.cancel()
            await trio.sleep(1)
            assert (len(begun), len(alive)) == (calls, 0)
        finally:
            if was_enabled:
                gc.enable()
