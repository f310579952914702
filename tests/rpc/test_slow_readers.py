"""Streams that are not read, beside streams and calls that are."""

from __future__ import annotations

from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from swimring.errors import TooManyStreams
from swimring.mux import Limits
from swimring.rpc import IncomingCall, OutgoingCall
from swimring.service import Reply
from tests.support.calls.rpc_endpoints import two_ends

if TYPE_CHECKING:
    from swimring.calls import OpenCallHandle, SessionStream
    from swimring.rpc.pool.connection_pool import Peer

pytestmark = pytest.mark.slow

KIB = 1024
SMALL = Limits(stream_window=64 * KIB, connection_window=1024 * KIB, idle_interval=1e6)


@pytest.fixture
def clock() -> MockClock:
    return MockClock(autojump_threshold=0)


async def flood(incoming: IncomingCall) -> None:
    incoming.begin()
    if "s" in incoming.streams:
        with suppress(trio.BrokenResourceError):
            while True:
                await incoming.streams["s"].send(bytes(KIB))


async def open_readers(stack: AsyncExitStack, peer: Peer, count: int) -> list[OpenCallHandle]:
    calls = [
        await stack.enter_async_context(peer.open(OutgoingCall(cmd="flood", streams={"s": None}))) for _ in range(count)
    ]
    await wait_all_tasks_blocked()
    return calls


@pytest.mark.slow
@pytest.mark.parametrize("read_before", [0, 40 * KIB])
async def test_a_stream_that_is_read_goes_on_beside_many_that_are_not(clock: MockClock, read_before: int) -> None:
    async with two_ends(flood, limits=SMALL) as (a, b, _), AsyncExitStack() as stack:
        peer = await a.to(b)
        (call,) = await open_readers(stack, peer, 1)
        received = 0
        while received < read_before:
            received += len(await call.streams["s"].receive())
        await open_readers(stack, peer, 40)
        with trio.fail_after(10):
            while received < 4096 * KIB:
                received += len(await call.streams["s"].receive())


async def test_a_stream_past_the_limit_is_refused_with_its_name_and_calls_go_on(
    clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    limits = Limits(streams=100, idle_interval=1e6)
    async with two_ends(flood, limits=limits) as (a, b, _), AsyncExitStack() as stack:
        peer = await a.to(b)
        *_, last = await open_readers(stack, peer, 45)
        for _ in range(2):
            with pytest.raises(TooManyStreams, match=r"45 streams with b are open, as many as its limits\.streams"):
                await open_readers(stack, peer, 1)
        assert caplog.text.count("further ones are refused") == 1
        await peer.request(OutgoingCall(cmd="flood"))
        last.streams["s"].reset(0, "enough")
        await wait_all_tasks_blocked()
        await open_readers(stack, peer, 1)


@pytest.mark.parametrize(("guests", "warnings"), [(2, 0), (5, 1), (72, 2)])
async def test_a_long_line_for_streams_is_logged_once_a_minute_although_it_moves(clock, caplog, guests, warnings):
    async def host(incoming):
        incoming.begin()
        await trio.sleep(0.9)

    async def visit():
        async with peer.open(OutgoingCall(cmd="visit", streams={"s": None})) as call:
            await call.result()

    async with two_ends(host, limits=Limits(streams=3)) as (a, b, _), trio.open_nursery() as nursery:
        peer = await a.to(b)
        for _ in range(guests):
            nursery.start_soon(visit)
    assert caplog.text.count("--max-streams") == warnings


async def test_a_stream_that_waits_beside_steady_calls_is_logged(clock, caplog):
    async def wait_for_slots():
        with suppress(TooManyStreams):
            await open_readers(stack, peer, 1)

    async with two_ends(flood, limits=Limits(streams=20)) as (a, b, _), AsyncExitStack() as stack:
        peer = await a.to(b)
        await open_readers(stack, peer, 9)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_for_slots)
            for _ in range(6):
                await peer.request(OutgoingCall(cmd="flood"))
                await trio.sleep(0.3)
            assert "--max-streams" in caplog.text


async def test_calls_overtake_a_call_with_streams_that_waits_for_others_to_end(clock: MockClock) -> None:
    limits = Limits(streams=100, idle_interval=1e6)
    async with two_ends(flood, limits=limits) as (a, b, _), AsyncExitStack() as stack:
        peer = await a.to(b)
        *_, last = await open_readers(stack, peer, 45)
        opened = trio.Event()

        async def open_one_more() -> None:
            async with peer.open(OutgoingCall(cmd="flood", streams={"s": None})):
                opened.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(open_one_more)
            await wait_all_tasks_blocked()
            with trio.fail_after(10):
                await peer.request(OutgoingCall(cmd="flood"))
            assert not opened.is_set()
            last.streams["s"].reset(0, "enough")
            with trio.fail_after(10):
                await opened.wait()


async def test_a_call_with_streams_waits_for_calls_without_however_long_they_take(clock: MockClock) -> None:
    limits = Limits(streams=100, idle_interval=1e6)

    async def serve(incoming: IncomingCall) -> None:
        incoming.begin()
        if incoming.cmd == "long":
            await trio.sleep(60)

    async with two_ends(serve, limits=limits) as (a, b, _), trio.open_nursery() as nursery:
        peer = await a.to(b)
        for _ in range(90):
            nursery.start_soon(peer.request, OutgoingCall(cmd="long"))
        await wait_all_tasks_blocked()
        async with peer.open(OutgoingCall(cmd="short", streams={"s": None})):
            assert trio.current_time() >= 60


async def answer_with_streams(incoming: IncomingCall) -> object:
    incoming.begin()
    if incoming.cmd != "streams":
        return "value"

    async def never_end(stream: SessionStream) -> None:
        await trio.sleep_forever()

    return Reply("with streams", dict.fromkeys("abcdefghij", never_end))


async def test_an_answer_whose_streams_find_no_place_is_refused_with_the_name_of_the_limit(clock, caplog):
    limits = Limits(streams=100, idle_interval=1e6)
    async with two_ends(answer_with_streams, limits=limits) as (a, b, _), AsyncExitStack() as stack:
        peer = await a.to(b)
        calls = [await stack.enter_async_context(peer.open(OutgoingCall(cmd="streams"))) for _ in range(9)]
        for call in calls:
            assert await call.result() == "with streams"
        with pytest.raises(
            TooManyStreams, match=r"90 streams with a are open, as many as its limits\.streams"
        ) as refused:
            async with peer.open(OutgoingCall(cmd="streams")) as one_more:
                await one_more.result()
        assert refused.value.maybe_executed
        assert "--max-streams" in caplog.text
        back = await b.to(a)
        with trio.fail_after(10):
            await back.request(OutgoingCall(cmd="value"))  # places are kept for the calls of both sides
        for stream in calls[0].offered.values():
            stream.reset(0, "enough")
        async with peer.open(OutgoingCall(cmd="streams")) as again:
            assert await again.result() == "with streams"
