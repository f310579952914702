"""When the handler of a plain call ends, if the caller's deadline moves. The first one is at 4 s."""

import math
from contextlib import suppress

import pytest
import trio

from swimring.errors import CallError, OwnershipLost
from swimring.mux import CallHeader, Limits, encode_fields
from swimring.rpc import OutgoingCall
from tests.support.calls.rpc_endpoints import two_ends


def request(peer):
    return peer.request(OutgoingCall("s", "c"))


def forward(peer):
    return peer.forward(CallHeader("s", "c"), encode_fields({}))


async def cast(peer):
    await peer.cast(OutgoingCall("s", "c"))
    await trio.sleep(30)


def own_command(peer):
    return peer.request(OutgoingCall("swimring", "ping"))


async def end_of_handler(send=request, *, at=1.0, to=4.0, shield=False, limit=math.inf, **settings):
    """Return when a handler of 20 s has ended, its own deadline at that time, and the outcome that it reports."""
    ends = []

    async def serve(incoming):
        incoming.begin()
        incoming.end_by(limit, OwnershipLost("the key moves"))
        try:
            await trio.sleep(20)
        finally:
            ends.extend((round(trio.current_time(), 1), round(incoming.deadline, 1)))

    async def move():
        await trio.sleep_until(at)
        outer.deadline = to
        inner.shield = shield

    async with two_ends(serve, **settings) as (a, b, _), trio.open_nursery() as nursery:
        nursery.start_soon(move)
        with trio.move_on_at(4) as outer, trio.CancelScope() as inner, suppress(CallError):
            await send(await a.to(b))
    return *ends, *b.witness.outcomes


@pytest.mark.parametrize("send", [request, forward])
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, (4, 4, "DeadlineExceeded")),
        ({"to": 9}, (9, 9, "DeadlineExceeded")),
        ({"to": 9, "at": 3.98}, (9, 9, "DeadlineExceeded")),
        ({"to": 3}, (3, 4, "cancelled")),
        ({"to": math.inf}, (20, math.inf, "ok")),
        ({"shield": True}, (20, math.inf, "ok")),
        ({"to": 9, "limit": 6}, (6, 6, OwnershipLost.__name__)),
        ({"to": 9, "limit": 3}, (3, 3, OwnershipLost.__name__)),
        ({"to": 9, "limit": 12}, (9, 9, "DeadlineExceeded")),
    ],
    ids=str,
)
async def test_a_handler_follows_a_later_deadline_up_to_the_limit_of_its_node(autojump_clock, send, change, expected):
    assert await end_of_handler(send, **change) == expected


@pytest.mark.parametrize("send", [cast, own_command])
async def test_casts_and_own_commands_keep_their_first_deadline(autojump_clock, send):
    assert await end_of_handler(send, to=9) == (4, 4, "DeadlineExceeded")


async def test_a_lifted_deadline_does_not_lift_the_lifetime_of_calls(autojump_clock):
    ended, _, outcome = await end_of_handler(to=math.inf, limits=Limits(call_lifetime=8, idle_interval=1))
    assert 8 <= ended <= 12
    assert outcome == "DeadlineExceeded"
