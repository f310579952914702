"""One stream fills a far link, but only a reader that keeps up has more than the usual window unread."""

from contextlib import asynccontextmanager
from statistics import median

import pytest
import trio

from swimring import Request, Service
from swimring.mux import Limits
from swimring.testing import Latency, open_sim_cluster, run_simulation
from swimring.testing.world.network.streams import SimulatedStream

KIB = 1024
MIB = 1024 * KIB
PIECE = bytes(64 * KIB)
USUAL = 512 * KIB


class Upload:
    """Both ends of an upload. From ``slow_from`` bytes on, the reader rests for ``pause`` after each chunk."""

    def __init__(self, size, *, slow_from=float("inf"), pause=0.05):
        self.size = size
        self.slow_from = slow_from
        self.pause = pause
        self.read = 0
        self.unread = []
        """The unread bytes after each piece."""


class Link:
    """A caller, and a node that reads its uploads."""

    def __init__(self):
        self.service = Service("files")
        self.caller = None
        self._uploads = []

        @self.service.on("upload")
        async def upload(request: Request, number: int) -> int:
            upload = self._uploads[number]
            async for chunk in request.streams["file"]:
                upload.read += len(chunk)
                if upload.read >= upload.slow_from:
                    await trio.sleep(upload.pause)
            return upload.read

        @self.service.on("echo")
        async def echo(request: Request) -> None:
            return None

        self._upload = upload
        self._echo = echo

    async def send(self, upload):
        """Return the MiB/s."""
        began = trio.current_time()
        self._uploads.append(upload)
        async with self.caller.open(self._upload.with_streams(file=None), "k", len(self._uploads) - 1) as call:
            for sent in range(len(PIECE), upload.size + 1, len(PIECE)):
                await call.streams["file"].send(PIECE)
                upload.unread.append(sent - upload.read)
            await call.streams["file"].send_eof()
            assert await call.result() == upload.size
        return upload.size / MIB / (trio.current_time() - began)

    async def time_call(self):
        began = trio.current_time()
        await self.caller.call(self._echo, "k")
        return trio.current_time() - began

    async def send_beside_calls(self, upload):
        """Return the MiB/s, and the median seconds of a call."""
        waits = []

        async def keep_calling():
            while True:
                waits.append(await self.time_call())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_calling)
            rate = await self.send(upload)
            nursery.cancel_scope.cancel()
        return rate, median(waits)


@asynccontextmanager
async def open_link(round_trip, *, capacity=119, **settings):
    """The link carries ``capacity`` MiB/s. Its queue is deep, which is the worst for a call beside a stream."""
    link = Link()
    async with open_sim_cluster(latency=Latency(low=round_trip / 2, high=round_trip / 2)) as cluster:
        cluster.network.stream_buffer = 16 * MIB
        await cluster.start(1, link.service, profile="wan", **settings)
        [caller] = await cluster.start(1, profile="wan")
        await cluster.settled()
        link.caller = caller.node
        await link.time_call()
        with cluster.bandwidth(capacity * MIB):
            yield link


def send(upload, round_trip, method=Link.send, **settings):
    async def scenario():
        async with open_link(round_trip, **settings) as link:
            return await method(link, upload)

    return run_simulation(scenario, seed=1)


@pytest.mark.slow
@pytest.mark.parametrize(("round_trip", "least"), [(0.02, 90), (0.08, 35)])
def test_one_stream_fills_a_far_link_and_a_call_beside_it_takes_little_longer(round_trip, least):
    rate, wait = send(Upload(96 * MIB), round_trip, Link.send_beside_calls)
    assert rate >= least
    assert wait <= 1.6 * round_trip


@pytest.mark.slow
def test_a_window_grows_to_a_quarter_of_the_connection_and_shrinks_when_its_reader_slows_down():
    upload = Upload(24 * MIB, slow_from=16 * MIB)
    send(upload, 0.08)
    assert 3 * MIB < max(upload.unread) <= 4 * MIB
    assert upload.unread[-1] <= USUAL


@pytest.mark.parametrize(
    ("round_trip", "slow_from", "settings", "most"),
    [
        (0.08, 0, {}, USUAL),
        (0.001, 0, {}, USUAL),
        (0.08, 4 * MIB, {"capacity": 1.2}, USUAL),
        (0.08, 4 * MIB, {"limits": Limits(stream_window=256 * KIB)}, 256 * KIB),
    ],
    ids=["a slow far reader", "a slow near reader", "a slow link", "a chosen window"],
)
def test_a_window_stays(round_trip, slow_from, settings, most):
    upload = Upload(3 * MIB, slow_from=slow_from)
    send(upload, round_trip, **settings)
    assert max(upload.unread) <= most


@pytest.mark.parametrize(("method", "most"), [(Link.send, 2 * MIB), (Link.send_beside_calls, USUAL)])
def test_a_near_window_grows_only_while_its_stream_is_alone(method, most):
    upload = Upload(8 * MIB)
    send(upload, 0.001, method, capacity=1192)
    assert most / 2 < max(upload.unread) <= most


@pytest.mark.parametrize(("window", "are_shared"), [(USUAL, True), (USUAL + KIB, False)], ids=["grown", "fixed"])
def test_large_pieces_share_a_write_only_behind_a_whole_unread_window(monkeypatch, window, are_shared):
    """Any other piece leaves at once, because its sender may compute for long before it lets the writer run."""
    send_now = SimulatedStream.send_now
    sizes = []

    def measured_send_now(stream, data):
        sizes.append(len(data))
        return send_now(stream, data)

    monkeypatch.setattr(SimulatedStream, "send_now", measured_send_now)
    send(Upload(8 * MIB), 0.001, capacity=1192, limits=Limits(stream_window=window))
    assert (max(sizes) > 3 * len(PIECE)) is are_shared


@pytest.mark.slow
def test_quick_readers_that_stop_hold_one_quarter_together_and_leave_another_stream_its_window():
    stopping = [Upload(64 * MIB, slow_from=12 * MIB, pause=3600) for _ in range(3)]

    async def scenario():
        async with open_link(0.08) as link, trio.open_nursery() as nursery:
            for upload in stopping:
                nursery.start_soon(link.send, upload)
                await trio.sleep(3)
            rate = await link.send(Upload(2 * MIB))
            nursery.cancel_scope.cancel()
        return rate

    assert run_simulation(scenario, seed=1) > 0.9 * USUAL / MIB / 0.08
    assert 3 * MIB < sum(upload.unread[-1] for upload in stopping) <= 4 * MIB + 2 * USUAL


def test_a_paused_stream_with_a_loan_does_not_make_credit_scarce():
    async def rate_beside_paused_streams(first_reads):
        async with open_link(0.04) as link, trio.open_nursery() as nursery:
            for reads in [first_reads, *[0] * 11]:
                nursery.start_soon(link.send, Upload(64 * MIB, slow_from=reads, pause=1000))
                await trio.sleep(1)
            rate = await link.send(Upload(2 * MIB))
            nursery.cancel_scope.cancel()
        return rate

    with_loan, without = (run_simulation(rate_beside_paused_streams, reads, seed=1) for reads in (16 * MIB, 0))
    assert with_loan > 0.9 * without


@pytest.mark.slow
def test_a_stream_gets_through_beside_600_paused_ones_of_which_one_has_a_loan():
    async def scenario():
        async with open_link(0.04) as link, trio.open_nursery() as nursery:
            nursery.start_soon(link.send, borrower := Upload(64 * MIB, slow_from=16 * MIB, pause=1000))
            await trio.sleep(2)
            for _ in range(599):
                nursery.start_soon(link.send, Upload(64 * MIB, slow_from=0, pause=1000))
                await trio.sleep(0.01)
            await trio.sleep(2)
            with trio.fail_after(10):
                await link.send(Upload(128 * KIB))
            nursery.cancel_scope.cancel()
        assert borrower.unread[-1] > 3 * MIB

    run_simulation(scenario, seed=1)
