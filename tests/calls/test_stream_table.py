"""The streams of a connection: the events that they get, their three ends, their batches and their replay buffer."""

import math
from contextlib import suppress
from functools import partial

import pytest
import trio

from swimring.calls import Writer
from swimring.calls.connections.stream_table import StreamTable
from swimring.calls.streams.byte_stream import ReplayBuffer
from swimring.errors import StreamLost, StreamReset
from swimring.mux import CreditArrived, DataArrived, EndArrived, ResetArrived, ResetCode, stream_ids
from swimring.mux.flow_control import CAUGHT_UP
from swimring.rpc import TRIO
from tests.support.calls.manual_peer import seconds_until
from tests.support.calls.rpc_endpoints import PATIENT
from tests.support.wire.session_link import Link

KIB = 1024


class Ends:
    """One stream in a table, and the session of its peer. Only a direct write arrives without `move`."""

    def __init__(self):
        self.link = Link()
        self.there = self.link.there
        self.seen = []
        self.waits = []
        writer = Writer(self.link.here, send=None, send_now=self._write, wakeup=TRIO.wakeup())
        self.table = StreamTable(self.link.here, writer, TRIO, self.waits.append)
        (self.id,) = stream_ids(self.link.ask(streams=("data",)), 1)
        self.stream = self.table.add(self.id, "data")
        self.link.pump()

    def _write(self, data):
        self.seen += self.there.receive(data)
        return len(data)

    def move(self):
        table = self.table
        handlers = {
            DataArrived: table.on_data,
            EndArrived: table.on_end,
            ResetArrived: table.on_reset,
            CreditArrived: table.on_credit,
        }
        at_here, at_there = self.link.pump()
        self.seen += at_there
        for event in at_here:
            if type(event) in handlers:
                handlers[type(event)](event)

    def give(self, *chunks, end=False):
        for chunk in chunks:
            assert self.there.send(self.id, chunk) == len(chunk)
            self.move()
        if end:
            self.there.finish(self.id)
            self.move()

    def got(self, kind):
        return [event for event in self.seen if isinstance(event, kind)]

    @property
    def written(self):
        return sum(len(event.data) for event in self.got(DataArrived))


@pytest.fixture
async def ends():
    await trio.sleep(100)  # at the time 0, a moment and a duration would be equal
    return Ends()


async def lets_others_run(operation):
    try:
        with trio.testing.assert_checkpoints():
            await operation
    except AssertionError:
        return False
    return True


@pytest.mark.parametrize("how", ["read", "closed before", "closed after", "detached"])
async def test_each_byte_returns_its_credit_whether_it_is_read_or_dropped(autojump_clock, ends, how):
    if how == "closed before":
        ends.stream.stop_receiving()
    elif how == "detached":
        del ends.table.by_id[ends.id]
    ends.give(bytes(8 * KIB))
    if how == "read":
        await ends.stream.receive()
        assert ends.got(CreditArrived)
    elif how == "closed after":
        ends.stream.stop_receiving()
    ends.move()
    assert ends.there.send(ends.id, bytes(2 * PATIENT.stream_window)) == PATIENT.stream_window


async def test_small_chunks_are_joined_and_large_ones_cut_to_the_size_asked_for(autojump_clock, ends):
    ends.give(b"ab", b"cd", b"efg", b"h", end=True)
    with pytest.raises(ValueError):
        await ends.stream.receive(0)
    assert [await ends.stream.receive(size) for size in (4, 1, None)] == [b"abcd", b"e", b"fgh"]
    assert (ends.stream.received, ends.stream.at_end, ends.stream.is_read_to_end) == (8, True, False)
    assert await ends.stream.receive() == b""
    assert ends.stream.is_read_to_end


@pytest.mark.parametrize("has_ended", [True, False])
async def test_a_reset_drops_what_has_arrived_unless_that_is_complete(autojump_clock, ends, has_ended):
    ends.give(b"ab", end=has_ended)
    ends.there.reset(ends.id, ResetCode.FAILED, "enough")
    ends.move()
    with pytest.raises(StreamReset):
        await ends.stream.send(b"x")
    assert ends.stream.has_complete_input == has_ended
    if has_ended:
        assert [chunk async for chunk in ends.stream] == [b"ab"]
    else:
        with pytest.raises(StreamReset):
            await ends.stream.receive()


@pytest.mark.parametrize(
    ("data", "ends_here", "is_complete"), [(b"a", True, True), (b"a", False, False), (b"", True, False)]
)
async def test_input_is_complete_with_some_bytes_and_the_end_of_both_directions(
    autojump_clock, ends, data, ends_here, is_complete
):
    if ends_here:
        await ends.stream.send_eof()
    ends.give(data, end=True)
    await ends.stream.receive()
    assert ends.stream.has_complete_input == is_complete


async def test_a_loss_breaks_each_stream_at_once_and_announces_it_later_and_once(autojump_clock, ends):
    announced = []
    ends.stream.when_broken = lambda: announced.append("broken")
    ends.give(b"ab")
    await ends.stream.send(b"xyz")
    ends.table.on_refused([ends.id + 2], "another call")
    assert not ends.stream.broken
    (step,) = ends.table.on_lost("cut")
    assert (ends.stream.broken, announced, ends.table.by_id) == (True, [], {})
    step()
    ends.stream.on_lost("again")
    assert announced == ["broken"]
    assert await ends.stream.receive() == b"ab"
    for operation, offset in (ends.stream.receive, 2), (ends.stream.send_eof, 3):
        with pytest.raises(StreamLost, match="cut") as caught:
            await operation()
        assert caught.value.offset == offset


@pytest.mark.parametrize("fails", [False, True])
async def test_a_block_sends_the_end_unless_it_fails(autojump_clock, ends, fails):
    with suppress(KeyError):
        async with ends.stream:
            if fails:
                raise KeyError
    assert bool(ends.got(EndArrived)) != fails
    with pytest.raises(trio.ClosedResourceError):
        await ends.stream.receive()


async def test_one_sender_waits_for_credit_and_its_wait_is_reported(autojump_clock, ends):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ends.stream.send, bytes(PATIENT.stream_window + 1))
        await trio.sleep(3)
        assert (ends.table.credit.waiting, ends.stream.sent) == (1, PATIENT.stream_window)
        with pytest.raises(trio.BusyResourceError):
            await ends.stream.send(b"x")
        ends.move()
        ends.there.consume(ends.id, ends.written)
        ends.move()
    assert (ends.table.credit.waiting, ends.waits) == (0, [3])
    await ends.stream.send(b"x")


async def test_an_item_without_credit_for_all_of_it_does_not_begin(autojump_clock, ends):
    await ends.stream.send(bytes(PATIENT.stream_window - 1))
    ends.stream.carry_items([])
    assert await seconds_until(ends.stream.wait_sendable) == 0
    assert await seconds_until(partial(ends.stream.send, b"ab")) is None
    assert ends.stream.sent == PATIENT.stream_window - 1


async def test_a_piece_is_written_at_once_if_it_is_the_first_after_a_read_or_large(autojump_clock, ends):
    async def is_written(size):
        await ends.stream.send(bytes(size))
        return ends.written == ends.stream.sent

    assert [await is_written(size) for size in (1, 1, 4 * KIB - 1, 4 * KIB, 1)] == [True, False, False, True, False]
    ends.give(b"a question")
    await ends.stream.receive()
    assert [await is_written(1), await is_written(1)] == [True, False]


async def test_small_pieces_and_objects_let_other_tasks_run_after_32_or_a_millisecond(autojump_clock, ends):
    assert [number for number in range(70) if await lets_others_run(ends.stream.send(b"x"))] == [32, 63]
    assert [number for number in range(70) if await lets_others_run(ends.stream.checkpoint())] == [0, 33, 66]
    await trio.sleep(0.002)
    assert await lets_others_run(ends.stream.checkpoint())


@pytest.mark.parametrize("direction", ["send", "receive"])
async def test_only_a_transfer_that_has_its_connection_to_itself_batches_large_pieces(autojump_clock, ends, direction):
    async def carry(size=4 * KIB):
        if direction == "send":
            return await lets_others_run(ends.stream.send(bytes(size)))
        ends.give(bytes(size))
        return await lets_others_run(ends.stream.receive())

    assert [await carry(60 * KIB), await carry(), await carry()] == [True, True, False]
    await trio.sleep(0.002)
    assert [await carry(), await carry()] == [True, False]
    ends.link.ask()
    assert [await carry(), await carry()] == [True, True]
    await trio.sleep(0.2)
    assert [await carry(), await carry()] == [True, False]


async def test_the_piece_that_makes_a_stream_a_transfer_measures_the_round_trip(autojump_clock, ends):
    round_trip = ends.link.here.streams.round_trip
    await ends.stream.send(bytes(64 * KIB - 1))
    assert not round_trip.is_awaited
    await ends.stream.send(b"x")
    assert round_trip.is_awaited


@pytest.mark.parametrize(
    ("sign", "is_answered", "stays"), [("data", False, False), ("credit", False, False), ("credit", True, True)]
)
async def test_the_replay_buffer_lasts_until_a_sign_of_the_handler(autojump_clock, ends, sign, is_answered, stays):
    buffer = ends.stream.replay_buffer = ReplayBuffer(lambda: is_answered)
    buffer.data += b"replayed"
    for piece in b"replayed", bytes(CAUGHT_UP):
        await ends.stream.send(piece)
    assert buffer.data == b"replayed" + bytes(CAUGHT_UP)
    if sign == "data":
        ends.give(b"x")
    else:
        ends.there.consume(ends.id, ends.written)
        ends.move()
    assert (ends.stream.replay_buffer is buffer) == stays


async def test_a_reader_is_busy_with_unread_input_and_for_a_second_after_a_read(autojump_clock, ends):
    stream, now = ends.stream, trio.current_time()
    assert stream.busy_until < now
    ends.give(bytes(CAUGHT_UP))
    assert stream.busy_until == math.inf
    assert not stream.is_clogged(since=now)
    await stream.receive()
    assert stream.last_read_at == pytest.approx(now)
    assert stream.busy_until == pytest.approx(now + 1, abs=0.01)
    ends.give(bytes(PATIENT.stream_window))
    assert (stream.is_clogged(since=now - 1), stream.is_clogged(since=now + 1)) == (False, True)
