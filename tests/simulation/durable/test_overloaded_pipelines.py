"""The reads of a node, through the queue of PostgreSQL's pipelines, to a distant server in virtual time."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from swimring import StorageError
from swimring.storage.postgres.primary import _Holding
from swimring.storage.postgres.read_queue import ReadQueue
from swimring.testing import run_simulation
from swimring.testing.world.storage.database import SimulatedStorage
from tests.support.calls.queues import Gate, Queue, serving
from tests.support.databases.distance import Operations, app
from tests.support.suite.tiers import all_but_first

pytestmark = pytest.mark.costly

LENGTH = 16


class Reader:
    """The reading connection. Before a read or a check reaches the simulated database, it takes its time here."""

    def __init__(self, monkeypatch, *, answers):
        self.round_trip = 0.0
        self.gate = Gate()
        self.sent = []
        self.queue = ReadQueue(self._send, silent_after=4)
        self._answers = answers
        self._lock = trio.StrictFIFOLock()
        monkeypatch.setattr(SimulatedStorage, "reads_of_calls", 2 * LENGTH)
        monkeypatch.setattr(SimulatedStorage, "wait_for_pipeline", self.queue.wait_for_pipeline)
        for name in ("read_entries", "read_records", "fences"):
            monkeypatch.setattr(SimulatedStorage, name, self._delayed(name, getattr(SimulatedStorage, name)))

    def _delayed(self, name, method):
        async def delayed(*arguments):
            if name == "fences":
                async with _Holding(self._lock):
                    await self._travel("check")
                return await method(*arguments)
            rows = await method(*arguments)
            await self.queue.read(SimpleNamespace(statement=SimpleNamespace(name=name)))
            return rows

        return delayed

    async def _send(self, take):
        async with _Holding(self._lock):
            reads = take(LENGTH)
            await self._travel("reads")
        return reads[: self._answers]

    async def _travel(self, kind):
        self.sent.append(kind)
        await trio.sleep(self.round_trip)
        await self.gate.wait()


@asynccontextmanager
async def reading(monkeypatch, *, round_trip, answers=LENGTH):
    reader = Reader(monkeypatch, answers=answers)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reader.queue.run)
        try:
            async with serving(app) as (_, server, caller):
                operations = Operations(caller)
                await operations.write("k")
                await operations.find("k")
                reader.round_trip = round_trip
                yield reader, operations
                statements = server.node.ownership_statistics().storage.statements
                assert not any(one.failures for one in statements.values())
        finally:
            reader.queue.close(StorageError("db", "closed"))


@pytest.mark.parametrize(
    ("operation", "round_trip", "answers", "capacity"),
    all_but_first(
        pytest.mark.release,
        [
            pytest.param(Operations.find, 0.8, LENGTH, 20, id="searches"),
            pytest.param(Operations.read_records, 0.4, LENGTH, 20, id="records"),
            pytest.param(Operations.read_records, 0.6, LENGTH, 13.3, id="records whose checks are late"),
            pytest.param(Operations.find, 0.2, 1, 5, id="slow searches"),
            pytest.param(Operations.read_records, 0.2, 1, 2.5, id="slow records"),
        ],
    ),
)
def test_pipelines_serve_under_overload(monkeypatch, seed, operation, round_trip, answers, capacity):
    async def scenario():
        async with (
            reading(monkeypatch, round_trip=round_trip, answers=answers) as (reader, operations),
            trio.open_nursery() as nursery,
        ):
            queue = Queue(lambda _at: operation(operations, "k"), capacity, reader.gate.closed, limit=3)
            await queue.offer(nursery, 3, limits=1)
            goodput = await queue.goodput(nursery, limits=6)
        assert goodput >= 0.6

    run_simulation(scenario, seed=seed)


@pytest.mark.parametrize(("operation", "round_trip"), [(Operations.find, 0.8), (Operations.read_records, 0.4)])
def test_pipelines_serve_all_soon_after_a_pause(monkeypatch, seed, operation, round_trip):
    async def scenario():
        async with reading(monkeypatch, round_trip=round_trip) as (reader, operations), trio.open_nursery() as nursery:
            queue = Queue(lambda _at: operation(operations, "k"), 20, reader.gate.closed, limit=3)
            with queue.paused():
                during = await queue.offer(nursery, 0.5, limits=1)
            await queue.offer(nursery, 0.5, limits=2)
            later = await queue.offer(nursery, 0.5, limits=1)
        assert (all(during), all(later)) == (False, True)

    run_simulation(scenario, seed=seed)


def test_the_check_that_follows_a_pipeline_covers_its_reads(monkeypatch, seed):
    async def scenario():
        async def later(operation):
            await trio.sleep(0.1)
            await operation("k")

        async with reading(monkeypatch, round_trip=0.4) as (reader, operations), trio.open_nursery() as nursery:
            nursery.start_soon(later, operations.read_state)  # its check comes while the pipeline is in flight
            nursery.start_soon(later, operations.find)
            reader.sent.clear()
            await operations.read_records("k")
            assert reader.sent == ["reads", "check", "reads"]

    run_simulation(scenario, seed=seed)
