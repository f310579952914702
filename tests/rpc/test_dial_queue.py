"""A busy node has few dials in flight. On an idle one, no dial waits for long."""

import math
import random
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
import trio
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

from swimring.errors import Unreachable
from swimring.identity import Address
from swimring.rpc.pool.dial_queue import AT_ONCE, CONNECT_COUNTS_FOR, HANDSHAKE_COUNTS_FOR, DialQueue, _SpareTime
from tests.support.calls.rpc_endpoints import PATIENT, Wires, open_end

pytestmark = pytest.mark.slow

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


@pytest.fixture
def no_spare_time(monkeypatch):
    async def measure(_self):
        await trio.sleep(1 / 16)
        return 0

    monkeypatch.setattr(_SpareTime, "measure", measure)


@pytest.mark.parametrize("lag", [0.0, 0.8])
@pytest.mark.parametrize(("stalled", "healthy"), [(1, 1), (4, 1), (0, 24), (100, 24)])
async def test_an_idle_node_delays_no_dial_by_more_than_a_quarter_second(autojump_clock, lag, stalled, healthy):
    async with caller_and_peers(healthy, lag=lag) as (caller, peers, nursery):
        for number in range(stalled):
            nursery.start_soon(dial_in_vain, caller, f"silent{number}", "frozen")
        await wait_all_tasks_blocked()
        async with trio.open_nursery() as dials:
            for peer in peers:
                dials.start_soon(caller.to, peer)
        assert trio.current_time() <= CONNECTS_IN + 0.25


@pytest.mark.parametrize(("rests", "begun"), [([0.05], 1000), ([0.05, 0.05, 0.4, 0.4], AT_ONCE)])
async def test_dials_wait_while_the_loop_is_late_again_and_again_but_not_after_one_stall(autojump_clock, rests, begun):
    async with trio.open_nursery() as nursery:
        queue = DialQueue(nursery, random.Random(1), lambda: 0.0)
        admissions = [queue.enter(str(number)) for number in range(1000)]
        for number in range(AT_ONCE):
            queue.begin_handshake(str(number))
        for rest in rests:
            await trio.sleep(rest)
            autojump_clock.jump(0.15)
        await trio.sleep(0.25)
        assert sum(one.is_set() for one in admissions) == begun
        await trio.sleep(2)
        assert all(one.is_set() for one in admissions)


@pytest.mark.usefixtures("no_spare_time")
@pytest.mark.parametrize(("lag", "at_once"), [(0.0, AT_ONCE), (0.5, 1)])
async def test_dials_take_turns_and_waiting_does_not_count_against_their_limit(autojump_clock, lag, at_once):
    count = math.ceil(PATIENT.dial_within / CONNECTS_IN) + 3
    async with caller_and_peers(count, lag=lag) as (caller, peers, _):
        async with trio.open_nursery() as dials:
            for peer in peers:
                dials.start_soon(caller.to, peer)
        assert trio.current_time() == pytest.approx(math.ceil(count / at_once) * CONNECTS_IN)
        assert caller.lost == []


@pytest.mark.usefixtures("no_spare_time")
@pytest.mark.parametrize(("host", "longest"), [("lost", CONNECT_COUNTS_FOR), ("frozen", HANDSHAKE_COUNTS_FOR)])
async def test_a_later_dial_waits_only_briefly_behind_a_hundred_to_silent_peers(autojump_clock, host, longest):
    async with caller_and_peers(1) as (caller, (peer,), nursery):
        for number in range(100):
            nursery.start_soon(dial_in_vain, caller, f"silent{number}", host)
        await trio.sleep(0.15)
        await caller.to(peer)
        assert trio.current_time() == pytest.approx(longest + CONNECTS_IN)


@pytest.mark.usefixtures("no_spare_time")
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
