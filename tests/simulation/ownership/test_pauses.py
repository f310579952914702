"""Nodes whose process pauses keep the keys that no other node has opened meanwhile, and no others."""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import pytest
import trio

from swimring.errors import CallError, HandlerFailed, NodeClosed
from swimring.service import Request, Service
from swimring.testing import SimCluster, dice, open_sim_cluster, run_simulation

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from swimring.testing import SimNode

pytestmark = pytest.mark.costly


@dataclass
class Log:
    """The state of a key: the operations on it, and the fences under which they ran."""

    operations: list[int] = field(default_factory=list)
    fences: list[str] = field(default_factory=list)


class Book:
    """A service whose answers show under which fence they were made."""

    def __init__(self, *, replicas: int, work: float = 0.0) -> None:
        self.service = Service("book")
        logs = self.service.own_keys(Log, replicas=replicas)

        def write(request: Request, operation: int) -> str:
            own = logs.of(request)
            fence = f"{own.fence.number:020d} {own.fence.owner}"
            if fence not in own.state.fences:
                own.state.fences.append(fence)
            own.state.operations.append(operation)
            return fence

        @self.service.on("add")
        async def add(request: Request, operation: int) -> str:
            fence = write(request, operation)
            await trio.sleep(work)
            await logs.of(request).checkpoint()
            return fence

        @self.service.on("note")
        async def note(request: Request, operation: int) -> str:
            """Change the state without a checkpoint."""
            return write(request, operation)

        @self.service.on("read", idempotent=True)
        async def read(request: Request) -> tuple[str, list[int]]:
            own = logs.of(request)
            return f"{own.fence.number:020d} {own.fence.owner}", own.state.operations

        self.add, self.note, self.read = add, note, read


def test_checkpoints_that_wait_for_the_end_of_a_pause_keep_the_last_state(seed: int) -> None:
    app = Service("sums")
    sums = app.own_keys(int, replicas=2, one_at_a_time=False)
    counted: list[int] = []

    @app.on("add", once=False)
    async def add(request: Request) -> int:
        await trio.sleep(0.1)
        own = sums.of(request)
        async with own.turn():
            own.state += 1
            return own.state

    @app.on("read", idempotent=True)
    async def read(request: Request) -> int:
        return sums.of(request).view

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            await cluster.start(3, app)
            await cluster.settled()
            owner = cluster.owner_of("k", app)
            caller = next(one for one in cluster.awake if one is not owner)

            async def ask() -> None:
                counted.append(await caller.node.call(add, "k"))

            async with trio.open_nursery() as calls:
                for _ in range(10):
                    calls.start_soon(ask)
                await trio.sleep(0.05)
                owner.pause()
                await trio.sleep(2.5)
                owner.resume()
            owner.crash()
            assert await caller.node.call(read, "k") == len(counted) == 10

    run_simulation(scenario, seed=seed)


def test_a_state_that_is_too_large_fails_no_other_checkpoint_after_a_pause(seed: int) -> None:
    app = Service("notes")
    notes = app.own_keys(str, replicas=1, one_at_a_time=False)
    failed: list[str] = []

    @app.on("write", once=False)
    async def write(request: Request, text: str) -> None:
        await trio.sleep(0.1)
        own = notes.of(request)
        async with own.turn():
            own.state = text

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            await cluster.start(3, app)
            await cluster.settled()
            owner = cluster.owner_of("k", app)
            caller = next(one for one in cluster.awake if one is not owner)

            async def ask(text: str) -> None:
                try:
                    await caller.node.call(write, "k", text)
                except HandlerFailed:
                    failed.append(text[:5])

            async with trio.open_nursery() as calls:
                for text in ("one", "two", "large" * 110_000, "three", "four"):
                    calls.start_soon(ask, text)
                await trio.sleep(0.05)
                owner.pause()
                await trio.sleep(2.5)
                owner.resume()
            assert failed == ["large"]

    run_simulation(scenario, seed=seed)


@pytest.mark.quick
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_short_pause_loses_no_change_and_no_call_and_is_one_line_in_the_log(
    seed: int, nodes: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        book, keys = Book(replicas=1), [f"k{number}" for number in range(20)]
        async with open_sim_cluster() as cluster:
            started = await cluster.start(nodes, book.service)
            await cluster.settled()
            for key in keys:
                await started[0].node.call(book.note, key, 1)
            owner = cluster.owner_of(keys[0], book.service)
            owner.pause()
            await trio.sleep(2.5)
            owner.resume()
            caplog.clear()
            for key in keys:
                _, operations = await owner.node.call(book.read, key)
                assert operations == [1]
        assert [record.levelname for record in caplog.records if getattr(record, "event", "") == "key.frozen"] == [
            "WARNING"
        ]

    caplog.set_level(logging.INFO, "swimring.ownership")
    run_simulation(scenario, seed=seed)


def test_a_long_pause_is_one_line_in_the_log_however_many_keys_others_have_opened(
    seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        book, keys = Book(replicas=1), [f"k{number}" for number in range(60)]
        async with open_sim_cluster() as cluster:
            started = await cluster.start(3, book.service)
            await cluster.settled()
            for key in keys:
                await started[0].node.call(book.note, key, 1)
            owner = cluster.owner_of(keys[0], book.service)
            (asker, _) = (one for one in started if one is not owner)
            owner.pause()
            await trio.sleep(20)
            for key in keys:
                await asker.node.call(book.note, key, 2)
            caplog.clear()
            with cluster.latency(0.2, 1):  # so that copies of the new owners arrive while it asks about its keys
                owner.resume()
                await trio.sleep(10)

    caplog.set_level(logging.INFO, "swimring.ownership")
    run_simulation(scenario, seed=seed)
    warned = [record.event for record in caplog.records if record.levelname == "WARNING"]
    assert [event for event in warned if event != "member.stream_only"] == ["key.frozen"]  # pings are that slow here


def test_a_call_that_ends_during_the_recovery_waits_for_its_result(seed: int) -> None:
    async def scenario() -> None:
        book, answers = Book(replicas=1, work=1.0), list[str]()
        async with open_sim_cluster() as cluster:
            started = await cluster.start(3, book.service)
            await cluster.settled()
            await started[0].node.call(book.note, "k", 1)
            owner = cluster.owner_of("k", book.service)
            asker, other = (one for one in started if one is not owner)

            async def add() -> None:
                answers.append(await asker.node.call(book.add, "k", 2))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(add)
                await trio.sleep(0.5)
                other.pause()  # it has to answer before the key is confirmed
                owner.pause()
                await trio.sleep(2.5)
                owner.resume()
                await trio.sleep(0.5)
                assert answers == []
                other.resume()
            assert len(answers) == 1
            assert (await asker.node.call(book.read, "k"))[1] == [1, 2]

    run_simulation(scenario, seed=seed)


# ------------------------------------------------------------------------------------------------------- random pauses


@dataclass(frozen=True)
class Answer:
    """One answered call."""

    began: float
    ended: float
    fence: str


class RandomPauses:
    """Calls from everywhere, while nodes pause, crash, restart, drain and join."""

    def __init__(self, cluster: SimCluster, book: Book, *, seed: int) -> None:
        self.answers: defaultdict[str, list[Answer]] = defaultdict(list)
        self._cluster = cluster
        self._book = book
        self._rng = dice("pauses", seed)
        self._keys = [f"k{number}" for number in range(20)]
        self._operation = 0

    async def run(self) -> None:
        """Make calls under faults; then call each key once more."""
        rng = self._rng
        async with trio.open_nursery() as calls:
            for key in self._keys:
                calls.start_soon(self._call, key, self._book.add)
            await trio.sleep(3)
            calls.start_soon(self._call_for_ever, calls)
            # The first node, a seed, stays awake: otherwise a new node would begin a cluster of its own.
            nodes = rng.sample(self._cluster.running[1:], 4)
            async with trio.open_nursery() as faults:
                for node in nodes[: rng.choice([1, 1, 2, 3])]:
                    faults.start_soon(self._pause, node, rng.choice([0, rng.uniform(0, 8)]), calls)
                if rng.random() < 0.4:
                    ends = [(kind, 0, most) for kind in ("crash", "crash", "drain") for most in (0, 8)]
                    faults.start_soon(self._disturb, nodes[3], rng.uniform(0, 10), ends)
                if rng.random() < 0.3:
                    faults.start_soon(self._disturb, self._cluster.nodes[0], rng.uniform(0, 10), [("join", 0, 0)])
            await trio.sleep(5)
            calls.cancel_scope.cancel()
        await self._cluster.settled()
        for key in self._keys:
            with trio.fail_after(60):
                await self._call(key, self._book.read)

    def stale(self) -> list[tuple[str, Answer]]:
        """Return the answers to calls that began after the owner of a later fence had answered another call."""
        return [
            (key, answer)
            for key, answers in self.answers.items()
            for answer in answers
            if any(other.ended < answer.began and other.fence > answer.fence for other in answers)
        ]

    async def _call_for_ever(self, calls: trio.Nursery) -> None:
        kinds = [self._book.add, self._book.note, self._book.read]
        while True:
            await trio.sleep(self._rng.expovariate(8))
            calls.start_soon(self._call, self._rng.choice(self._keys), self._rng.choice(kinds))

    async def _call(self, key: str, kind: Callable[..., Awaitable[Any]], asker: SimNode | None = None) -> None:
        if not self._cluster.awake:
            return
        self._operation += 1
        began, node = trio.current_time(), (asker or self._rng.choice(self._cluster.awake)).node
        arguments = (key,) if kind is self._book.read else (key, self._operation)
        try:
            result = await node.call(kind, *arguments)
        except CallError, NodeClosed:
            return
        fence = result[0] if kind is self._book.read else result
        self.answers[key].append(Answer(began, trio.current_time(), fence))

    async def _pause(self, node: SimNode, after: float, calls: trio.Nursery) -> None:
        await trio.sleep(after)
        if not node.running or node.paused:
            return
        node.pause()
        await trio.sleep(math.exp(self._rng.uniform(math.log(0.5), math.log(60))))
        if node.paused:
            node.resume()
            for key in self._rng.sample(self._keys, 10):  # the first thing that a node does after a pause
                calls.start_soon(self._call, key, self._rng.choice([self._book.add, self._book.read]), node)

    async def _disturb(self, node: SimNode, after: float, kinds: list[tuple[str, float, float]]) -> None:
        await trio.sleep(after)
        await self._cluster.random_fault(kinds=kinds, among=[node])


@pytest.mark.three_cases
async def test_no_owner_that_was_replaced_during_a_pause_answers(cluster: SimCluster, seed: int) -> None:
    book = Book(replicas=seed % 3, work=0.05 * (seed % 2))
    await cluster.start(5, book.service)
    await cluster.settled()
    pauses = RandomPauses(cluster, book, seed=seed)
    await pauses.run()
    assert pauses.stale() == []


@pytest.mark.parametrize("way", ["cast", "cancelled", "machine lost"])
def test_what_waits_for_a_stopped_process_does_not_run_after_its_deadline(seed: int, way: str) -> None:
    async def scenario() -> None:
        app, ran = Service("app"), list[str]()

        @app.on("work", idempotent=True)
        async def work(request: Request) -> str:
            ran.append(str(request.key))
            return "done"

        async with open_sim_cluster() as cluster:
            await cluster.start(2, app)
            asker, _ = await cluster.start(2, app, weight=0)
            await cluster.settled()
            owner = cluster.owner_of("k", app)
            await asker.node.call(work, "k")  # so that there is a connection
            ran.clear()
            owner.pause()
            with trio.move_on_after(2):
                if way == "cast":
                    await asker.node.cast({"ns": "app", "cmd": "work", "key": "k"})
                    await trio.sleep_forever()
                await asker.node.call(work, "k")
            if way == "machine lost":
                asker.freeze()
            await trio.sleep(dice("pause", seed).uniform(3, 8))
            owner.resume()
            await trio.sleep(1)
            assert ran == []

    run_simulation(scenario, seed=seed)


def test_no_call_of_many_runs_after_its_deadline_on_a_process_that_stalled(seed: int) -> None:
    async def scenario() -> None:
        app, ran = Service("app"), list[str]()

        @app.on("work")
        async def work(request: Request, data: bytes) -> None:
            ran.append(str(request.key))

        async with open_sim_cluster() as cluster:
            (owner,) = await cluster.start(1, app)
            (asker,) = await cluster.start(1, app, weight=0)
            await cluster.settled()
            await asker.node.call(work, "k", b"")
            ran.clear()

            async def call(number: int) -> None:
                with trio.move_on_after(1.5):
                    await asker.node.call(work, f"k{number}", bytes(20_000))

            owner.pause()
            async with trio.open_nursery() as nursery:
                for number in range(100):  # more than the network and one read can hold
                    nursery.start_soon(call, number)
            await trio.sleep(0.5)
            with cluster.bandwidth(1_000_000):
                owner.resume()
                await trio.sleep(5)
            assert ran == []
            await asker.node.call(work, "k", b"")

    run_simulation(scenario, seed=seed)


def test_a_call_from_the_end_of_a_pause_is_answered_within_its_deadline(seed: int) -> None:
    async def scenario() -> None:
        book = Book(replicas=1)
        async with open_sim_cluster() as cluster:
            started = await cluster.start(3, book.service)
            await cluster.settled()
            owner = cluster.owner_of("k", book.service)
            asker = next(one for one in started if one is not owner)
            await asker.node.call(book.add, "k", 1)
            owner.pause()
            await trio.sleep(3)
            async with trio.open_nursery() as nursery:
                with trio.fail_after(2.5):
                    nursery.start_soon(_resume_after, owner, 0.2)
                    await asker.node.call(book.add, "k", 2)
            _, operations = await asker.node.call(book.read, "k")
            assert operations == [1, 2]

    run_simulation(scenario, seed=seed)


async def _resume_after(node: SimNode, seconds: float) -> None:
    await trio.sleep(seconds)
    node.resume()
