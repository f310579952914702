"""The stages that an incoming call passes, and the answer with which it enters each."""

from contextlib import suppress

import pytest
import trio

from swimring import CallError
from swimring.calls import ForwardedReply
from swimring.codec import encode
from swimring.rpc import IncomingCall, OutgoingCall
from tests.support.calls.rpc_endpoints import two_ends


@pytest.mark.parametrize(
    ("case", "last_stages", "outcome"),
    [
        ("returns", ["ANSWERING VALUE", "CONCLUDED VALUE"], "ok"),
        ("relays", ["ANSWERING RELAYED", "CONCLUDED RELAYED"], "relayed"),
        ("raises", ["ANSWERING FAILURE", "CONCLUDED FAILURE"], "KeyError"),
        ("is cancelled", ["ANSWERING NONE", "CONCLUDED NONE"], "cancelled"),
        ("loses its caller", ["ANSWERING NONE", "CONCLUDED NONE"], "cancelled"),
        ("is ended by its node", ["ANSWERING NONE", "CONCLUDED FAILURE"], "DeadlineExceeded"),
        ("returns too late", ["ANSWERING VALUE", "CONCLUDED VALUE"], "ok"),
    ],
)
async def test_a_call_moves_forward_and_is_concluded_once(autojump_clock, monkeypatch, case, last_stages, outcome):
    stages = []

    def note_stage(call, name, value):
        if name == "_stage" and hasattr(call, "_stage"):
            stages.append(f"{value.name} {call.stored.name}")
        object.__setattr__(call, name, value)

    async def serve(incoming):
        incoming.begin()
        match case:
            case "relays":
                return ForwardedReply(body=encode(1))
            case "raises":
                raise KeyError
            case "is cancelled":
                caller.cancel()
            case "loses its caller":
                wires.cut()
            case "is ended by its node":
                incoming.end_by(trio.current_time() + 1)
            case "returns too late":
                with trio.CancelScope(shield=True):
                    return await trio.sleep(70)
        return await trio.sleep(30)

    monkeypatch.setattr(IncomingCall, "__setattr__", note_stage)
    async with two_ends(serve) as (a, b, wires):
        with trio.move_on_after(60) as caller, suppress(CallError):
            await (await a.to(b)).request(OutgoingCall("s", "c"))
        await trio.sleep(100)
    assert stages == ["RUNNING NONE", *last_stages]
    assert b.witness.outcomes == [outcome]
