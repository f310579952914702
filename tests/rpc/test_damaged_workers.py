"""The answer of a handler that leaves a cancel scope open, and the calls that are queued behind it."""

import math
from contextlib import suppress

import pytest
import trio

from swimring import CallError, HandlerFailed
from swimring.rpc import OutgoingCall
from tests.support.calls.rpc_endpoints import Witness, two_ends


async def serve(incoming):
    incoming.begin()
    is_clean = trio.current_effective_deadline() == math.inf
    trio.move_on_after(1).__enter__()
    if pause := incoming.message["pause"]:
        await trio.sleep(pause)
    return is_clean


@pytest.fixture
def reported(monkeypatch):
    errors = []
    monkeypatch.setattr(Witness, "handler_failed", lambda *args, is_cast: errors.append(str(args[-1])))
    return errors


@pytest.mark.parametrize("at_once", [1, 40])
@pytest.mark.parametrize("pause", [0, 0.5])
async def test_a_result_stands_and_the_mistake_is_reported_once(autojump_clock, pause, at_once, reported):
    async def call():
        assert await peer.request(OutgoingCall("s", "c", None, {"pause": pause})) is True

    async with two_ends(serve) as (a, b, wires):
        peer = await a.to(b)
        for _ in range(2):
            async with trio.open_nursery() as nursery:
                for _ in range(at_once):
                    nursery.start_soon(call)
        await trio.sleep(2)
        assert (b.leftovers, wires.dials) == ((0, 0, 0), 1)
    assert b.witness.outcomes == ["ok"] * 2 * at_once
    assert ["as_safe_channel" in text for text in reported] == [True] * 2 * at_once


async def test_a_handler_that_its_own_open_scope_cancels_fails_with_advice(autojump_clock, reported):
    async with two_ends(serve) as (a, b, _):
        with pytest.raises(HandlerFailed, match="as_safe_channel") as caught:
            await (await a.to(b)).request(OutgoingCall("s", "c", None, {"pause": 2}))
    assert caught.value.maybe_executed
    assert len(reported) == 1


async def test_a_damaged_call_with_streams_does_not_fail_the_end_of_its_pool(autojump_clock, reported):
    async def call():
        with suppress(CallError):
            async with peer.open(OutgoingCall("s", "c", None, {"pause": 2}, streams={"data": None})) as handle:
                await handle.result()

    async with trio.open_nursery() as callers, two_ends(serve) as (a, b, _):
        peer = await a.to(b)
        callers.start_soon(call)
        await trio.sleep(0.5)
    assert ["as_safe_channel" in text for text in reported] == [True]
