"""What holds for every call, however short its way is."""

from __future__ import annotations

import math
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.instrument import Instrument, Span
from swimring.service import Service
from swimring.testing import run_simulation
from tests.support.simulation.quiescence import check_nothing_left
from tests.support.simulation.settled_cluster import settled_cluster
from tests.support.simulation.simulated_nodes import key_of, node_at, nodes_at, simulated

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from swimring.service import Request
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow

USUAL, LARGE = 10, 500_000
"""Bytes of a message that is sent in one frame, and of one that is not."""


class Timed(Instrument):
    """The calls and handlers that a node reports, and why handlers were cancelled."""

    traced = True

    def __init__(self) -> None:
        self.told: list[tuple[str, str, float]] = []
        self.reasons: list[str] = []

    def call_finished(self, ns: str, cmd: str, key: object, outcome: str, seconds: float) -> None:
        self.told.append(("call", outcome, round(seconds, 1)))

    def handler_finished(self, ns: str, cmd: str, key: object, outcome: str, seconds: float) -> None:
        self.told.append(("handler", outcome, round(seconds, 1)))

    def span_started(self, span: Span) -> bool:
        return True

    def span_event(self, span: Span, event: str, reason: str) -> None:
        self.reasons.append(f"{event}: {reason}")


class Untraced(Timed):
    traced = False


class Naps:
    """A service whose handlers take a while, and what they have seen."""

    def __init__(self) -> None:
        self.service = Service("naps")
        self.runs = 0

        @self.service.on("nap")
        async def nap(request: Request, seconds: float, pad: bytes = b"") -> float:
            self.runs += 1
            await trio.sleep(seconds)
            return seconds

        self.nap = nap


@simulated
async def test_a_call_in_a_scope_that_is_cancelled_sends_nothing(network: SimulatedNetwork) -> None:
    naps = Naps()
    async with nodes_at(network, "ab", naps.service) as (a, _):
        key = key_of(a, "b")
        await a.call(naps.nap, key, 0.0)
        for caller in (a, a.within(5)):
            with trio.CancelScope() as scope:
                scope.cancel()
                await caller.call(naps.nap, key, 0.0)
            assert scope.cancelled_caught
        await trio.sleep(1)
        assert naps.runs == 1


@asynccontextmanager
async def slow_at_first(network: SimulatedNetwork) -> AsyncIterator[None]:
    """Let a request take longer than its cancellation. Else its handler may reach its own deadline first."""

    async def delay(*, task_status: trio.TaskStatus[None]) -> None:
        with network.latency(0.05, 0.05):
            task_status.started()
            await trio.sleep(0.5)

    async with trio.open_nursery() as nursery:
        await nursery.start(delay)
        yield


@simulated
async def test_the_owner_gets_the_reason_of_a_cancellation(network: SimulatedNetwork) -> None:
    naps, owner = Naps(), Timed()
    async with (
        node_at(network, "a") as a,
        node_at(network, "b", naps.service, join=["a:7979"], instruments=[owner]) as b,
    ):
        await a.wait_ring("naps", nodes=1)
        await a.call(naps.nap, "k", 0.0)
        for pad in (bytes(USUAL), bytes(LARGE)):
            owner.reasons.clear()
            async with slow_at_first(network):
                with pytest.raises(trio.TooSlowError):
                    await a.within(1).call(naps.nap, "k", 100.0, pad)
            async with slow_at_first(network):
                with trio.move_on_after(1):
                    await a.call(naps.nap, "k", 100.0, pad)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(a.call, naps.nap, "k", 100.0, pad)
                await trio.sleep(1)
                nursery.cancel_scope.cancel()
            late, cancelled = "cancelled: the deadline passed", "cancelled: the caller was cancelled"
            assert owner.reasons == [late, late, cancelled]
        b.hurry()


@simulated
async def test_observers_get_the_same_events_and_times_for_fast_path_and_other_calls(network: SimulatedNetwork) -> None:
    naps, caller, owner = Naps(), Untraced(), Untraced()
    async with (
        node_at(network, "a", instruments=[caller]) as a,
        node_at(network, "b", naps.service, join=["a:7979"], instruments=[owner]) as b,
    ):
        await a.wait_ring("naps", nodes=1)
        await a.call(naps.nap, "k", 0.0)
        found = []
        for pad in (bytes(USUAL), bytes(LARGE)):
            caller.told.clear()
            owner.told.clear()
            await a.call(naps.nap, "k", 2.0, pad)
            with pytest.raises(trio.TooSlowError):
                await a.within(1).call(naps.nap, "k", 100.0, pad)
            found.append((list(caller.told), list(owner.told)))
        for called, handled in found:
            assert called == [("call", "ok", 2.0), ("call", "DeadlineExceeded", 1.0)]
            (ok, (kind, outcome, seconds)) = handled
            assert ok == ("handler", "ok", 2.0)
            assert (kind, seconds) == ("handler", 1.0)
            assert outcome == "DeadlineExceeded", "whichever clock is first"
        b.hurry()


@simulated
async def test_each_handler_has_a_context_and_a_deadline_of_its_own(network: SimulatedNetwork) -> None:
    service, mark = Service("contexts"), ContextVar("mark", default=0)
    seen: list[tuple[int, float]] = []

    @service.on("look")
    async def look(request: Request, number: int) -> None:
        seen.append((mark.get(), round(trio.current_effective_deadline() - trio.current_time())))
        mark.set(number)

    async with nodes_at(network, "ab", service) as (a, _), trio.open_nursery() as nursery:
        key = key_of(a, "b")
        await a.within(100).call(look, key, 1)
        seen.clear()
        for number in range(10, 20):  # they arrive together, and one worker runs them all
            nursery.start_soon(a.within(number).call, look, key, number)
    assert sorted(seen) == [(0, number) for number in range(10, 20)]


def test_nothing_is_left_of_calls_that_ended_in_any_way() -> None:
    naps = Naps()

    async def main() -> None:
        async with settled_cluster(3, naps.service) as (cluster, nodes):
            caller = nodes[0].node

            async def ask(number: int) -> None:
                with trio.move_on_after(math.inf if number % 3 else 0.2):
                    with suppress(trio.TooSlowError):
                        await caller.within(0.1 + number % 7).call(naps.nap, f"k{number}", number % 5 / 2)

            async with trio.open_nursery() as nursery:
                for number in range(200):
                    nursery.start_soon(ask, number)
            await check_nothing_left(cluster, "naps")

    run_simulation(main, seed=1)
