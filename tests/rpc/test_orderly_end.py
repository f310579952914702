"""When a connection may close: as a duplicate, and in a drain."""

import pytest
import trio

from swimring.mux import GoAwayArrived, GoAwayCode, ReplyArrived, encode_fields, stream_ids
from swimring.mux.flow_control import CAUGHT_UP
from tests.support.calls.manual_peer import open_bench, seconds_until


async def send_bytes(incoming):
    await incoming.streams["data"].send(bytes(incoming.message["size"]))


async def download(peer, size):
    """Let the pool send ``size`` bytes, so that its connection is idle afterwards, although nothing was read."""
    call_id = peer.ask(encode_fields({"size": size}), streams=("data",))
    peer.session.finish(stream_ids(call_id, 1)[0])
    await peer.write()


async def test_a_duplicate_ends_after_the_goaway_of_its_peer_and_the_last_pong(autojump_clock):
    async with open_bench() as bench:
        peer = await bench.accept()
        peer.connection.end_idle()
        await peer.talk()
        assert await seconds_until(peer.connection.ended.wait) is None
        peer.session.go_away(GoAwayCode.DUPLICATE, "agreed")
        await peer.write()
        assert await seconds_until(peer.connection.ended.wait) is None
        await peer.talk()
        assert peer.connection.ended.is_set()


async def test_a_call_that_crosses_the_last_ping_is_answered(autojump_clock):
    async def serve(incoming):
        await trio.sleep(3)

    async with open_bench(serve) as bench:
        peer = await bench.accept()
        peer.session.go_away(GoAwayCode.DRAINING, "a client answers no calls")
        peer.connection.end_idle()
        await peer.write()
        peer.ask()
        await peer.talk()
        assert await seconds_until(peer.connection.ended.wait) is None  # the answer has a ping of its own
        await peer.talk()
        assert len(peer.got(ReplyArrived)) == 1
        assert peer.connection.ended.is_set()


@pytest.mark.parametrize(
    ("size", "has_confirmed", "patience"), [(CAUGHT_UP - 1, False, 0.5), (CAUGHT_UP, True, 2), (CAUGHT_UP, False, None)]
)
async def test_a_drain_gives_up_on_a_silent_peer_only_if_that_loses_nothing(
    autojump_clock, size, has_confirmed, patience
):
    async with open_bench(send_bytes) as bench:
        peer = await bench.accept()
        await download(peer, size)
        if has_confirmed:
            await peer.talk()
        assert await seconds_until(bench.pool.drain) == patience
        assert peer.connection.open


async def test_a_confirmation_does_not_cover_a_later_stream(autojump_clock):
    async with open_bench(send_bytes) as bench:
        peer = await bench.accept()
        await download(peer, CAUGHT_UP)
        await peer.talk()
        await download(peer, 1)
        assert await seconds_until(bench.pool.drain) is None
        await peer.talk()
        assert await seconds_until(bench.pool.drain) == 0


async def test_a_drain_waits_for_the_hello_of_a_dialled_peer_and_not_for_a_stranger(autojump_clock):
    async with open_bench() as bench:
        await bench.accept("stranger", greets=False)
        assert await seconds_until(bench.pool.drain) == 0
        peer = await bench.dial(greets=False)
        assert peer.connection.busy
        assert await seconds_until(bench.pool.drain, at_most=1) is None
        await peer.talk()
        assert [event.code for event in peer.got(GoAwayArrived)] == [GoAwayCode.DRAINING]
        assert not peer.connection.busy
