"""A lone call is run by the task that reads its connection. If the handler waits, another task goes on reading."""

from __future__ import annotations

import gc
from typing import TYPE_CHECKING

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from swimring.errors import ConnectionLost
from swimring.rpc import IncomingCall, OutgoingCall
from tests.support.calls.rpc_endpoints import two_ends

if TYPE_CHECKING:
    from swimring.identity import Key


def call(cmd: str, key: Key = "k") -> OutgoingCall:
    return OutgoingCall(ns="s", cmd=cmd, key=key)


@pytest.fixture
def clock(autojump_clock: MockClock) -> MockClock:
    return autojump_clock


async def test_a_handler_that_does_not_wait_runs_in_the_task_that_reads(clock: MockClock) -> None:
    tasks = set()

    async def serve(_incoming: IncomingCall) -> None:
        tasks.add(id(trio.lowlevel.current_task()))  # a reference to the task would end its reuse

    async with two_ends(serve) as (a, b, _):
        peer = await a.to(b)
        for _ in range(3):
            with trio.fail_after(5):
                await peer.request(call("c"))
            await trio.sleep(10)  # the deadline of a call that is over does not end reading
        (task_id,) = tasks
        (task,) = (task for task in gc.get_objects() if id(task) == task_id)
        assert "receive_some" in [frame.f_code.co_name for frame, _line in task.iter_await_frames()]


async def test_a_handler_can_wait_for_a_later_call_of_its_connection(clock: MockClock) -> None:
    released = trio.Event()

    async def serve(incoming: IncomingCall) -> str:
        if incoming.cmd == "wait":
            await released.wait()
        else:
            released.set()
        return incoming.cmd

    async with two_ends(serve) as (a, b, wires):
        peer, answers = await a.to(b), []

        async def ask(cmd: str) -> None:
            answers.append(await peer.request(call(cmd)))

        async with trio.open_nursery() as nursery:
            for cmd in ("wait", "wait", "release"):
                nursery.start_soon(ask, cmd)
                await wait_all_tasks_blocked()
        assert sorted(answers) == ["release", "wait", "wait"]
        assert wires.dials == 1
        assert a.leftovers == b.leftovers == (0, 0, 0)


async def test_the_deadline_of_a_call_that_waits_ends_that_call_only(clock: MockClock) -> None:
    ended = []

    async def serve(incoming: IncomingCall) -> float:
        try:
            await trio.sleep(0 if incoming.cmd == "quick" else 60)
        finally:
            ended.append((incoming.cmd, trio.current_time()))
        return trio.current_effective_deadline()

    async with two_ends(serve) as (a, b, wires):
        peer, began = await a.to(b), trio.current_time()
        with trio.move_on_after(5):
            await peer.request(call("slow"))
        with trio.fail_after(7):
            assert await peer.request(call("quick")) == pytest.approx(began + 12, abs=0.01)
        assert ended == [("slow", pytest.approx(began + 5, abs=0.01)), ("quick", pytest.approx(began + 5, abs=0.01))]
        assert wires.dials == 1


async def test_a_call_that_waits_outlives_the_reading_of_its_connection(clock: MockClock) -> None:
    ended = []

    async def serve(_incoming: IncomingCall) -> None:
        try:
            await trio.sleep(60)
        finally:
            ended.append(trio.current_time())

    async with two_ends(serve) as (a, b, wires):
        peer = await a.to(b)
        async with trio.open_nursery() as nursery:

            async def ask() -> None:
                with pytest.raises(ConnectionLost):
                    await peer.request(call("c"))

            nursery.start_soon(ask)
            await wait_all_tasks_blocked()
            cut = trio.current_time()
            wires.cut()
        await trio.sleep(1)
        assert ended == [pytest.approx(cut + 0.25)]  # the grace of cancelled calls
        await wait_all_tasks_blocked()
        assert len(b.pool.workers._nursery.child_tasks) == len(b.pool.workers._idle)
