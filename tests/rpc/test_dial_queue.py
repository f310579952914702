"""A node has few dials in flight, and silent peers hold up no others for long."""

import math
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
import trio
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

from swimring.errors import Unreachable
from swimring.identity import Address
from swimring.rpc.dial_queue import AT_ONCE, CONNECT_COUNTS_FOR, HANDSHAKE_COUNTS_FOR
from tests.support.calls.rpc_endpoints import PATIENT, Wires, open_end

CONNECTS_IN = 0.2


class SlowWires(Wires):
    """Connecting takes time. A host named ``lost`` never answers, and one named ``frozen`` sends no hello."""

    async def connect(self, address):
        if address.host == "lost":
            await trio.sleep_forever()
        if address.host == "frozen":
            return memory_stream_pair()[0]
        await trio.sleep(CONNECTS_IN)
        return await super().connect(address)


@asynccontextmanager
async def caller_and_peers(count, **options):
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        wires = SlowWires(nursery)
        caller = await stack.enter_async_context(open_end(wires, "caller", **options))
        peers = [await stack.enter_async_context(open_end(wires, f"n{number}")) for number in range(count)]
        yield caller, peers, nursery
        nursery.cancel_scope.cancel()


async def dial_in_vain(caller, name, host):
    with suppress(Unreachable):
        await caller.pool.peer(name, Address(host, 1))


@pytest.mark.parametrize(("lag", "at_once"), [(0.0, AT_ONCE), (0.5, 1)])
async def test_dials_take_turns_and_waiting_does_not_count_against_their_limit(autojump_clock, lag, at_once):
    count = math.ceil(PATIENT.dial_within / CONNECTS_IN) + 3
    async with caller_and_peers(count, lag=lag) as (caller, peers, _):
        async with trio.open_nursery() as dials:
            for peer in peers:
                dials.start_soon(caller.to, peer)
        assert trio.current_time() == pytest.approx(math.ceil(count / at_once) * CONNECTS_IN)
        assert caller.lost == []


@pytest.mark.parametrize(("host", "longest"), [("lost", CONNECT_COUNTS_FOR), ("frozen", HANDSHAKE_COUNTS_FOR)])
async def test_a_later_dial_waits_only_briefly_behind_a_hundred_to_silent_peers(autojump_clock, host, longest):
    async with caller_and_peers(1) as (caller, (peer,), nursery):
        for number in range(100):
            nursery.start_soon(dial_in_vain, caller, f"silent{number}", host)
        await trio.sleep(0.15)
        await caller.to(peer)
        assert trio.current_time() == pytest.approx(longest + CONNECTS_IN)


async def test_a_waiting_dial_ends_when_its_peer_connects_first(autojump_clock):
    async with caller_and_peers(1) as (caller, (peer,), nursery):
        for number in range(AT_ONCE):
            nursery.start_soon(dial_in_vain, caller, f"silent{number}", "frozen")
        await wait_all_tasks_blocked()
        nursery.start_soon(peer.to, caller)
        await caller.to(peer)
        assert trio.current_time() == pytest.approx(CONNECTS_IN)
        await trio.sleep(2 * HANDSHAKE_COUNTS_FOR)
        assert len(peer.pool.connections) == 1
        assert peer.witness.closed == []


async def test_closing_the_pool_fails_the_waiting_dials_at_once(autojump_clock):
    async with caller_and_peers(0) as (caller, _, _):
        async with trio.open_nursery() as dials:
            for number in range(3 * AT_ONCE):
                dials.start_soon(dial_in_vain, caller, f"silent{number}", "lost")
            await wait_all_tasks_blocked()
            caller.pool.close()
        assert trio.current_time() == 0
