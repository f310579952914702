"""Services that come and go on running nodes, while nodes crash and leave: resources, refused calls, and state."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest
import trio

from swimring.errors import CallError, ConnectionLost, NodeClosed
from swimring.node.operations.drain import Drainer
from swimring.node.requests.request_handler import RequestHandler
from swimring.ownership import Ownership
from swimring.service import CallNext, Chain, Request
from swimring.testing import InvariantBroken, current_seed, dice
from tests.support.state.counter_cluster import Counters
from tests.support.suite.planted_bugs import is_found

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

    from swimring.service import NodeView
    from swimring.testing import SimCluster, SimNode

NODES = 4
FORBIDDEN = "forbidden"


class Disk:
    """What the handlers use. It must be open as long as they run."""

    is_open = True


class Scenario:
    """Counters whose handlers use a resource, and whose guard refuses one key."""

    def __init__(self, *, crashes: bool = True) -> None:
        self.counters = Counters(replicas=2 if crashes else 0, work=0.05)
        self.faults = [None, None, ("drain", 0, 0), *([("crash", 1, 1)] if crashes else [])]
        """None lets the service come and go."""
        self.wrong: list[str] = []
        service = self.counters.service

        @service.resource
        @asynccontextmanager
        async def disk(node: NodeView) -> AsyncIterator[Disk]:
            opened = Disk()
            try:
                yield opened
            finally:
                opened.is_open = False

        @service.middleware
        async def guard(request: Request, call_next: CallNext) -> object:
            if request.key == FORBIDDEN:
                await trio.sleep(0.02)  # asks an identity server
                raise PermissionError
            used = disk.of(request)
            try:
                return await call_next(request)
            finally:
                if not used.is_open:
                    self.wrong.append(f"{trio.current_time():.2f}: {request.node.name} closed a disk in use")

        @service.on("ping")
        async def ping(request: Request) -> bool:
            return disk.of(request).is_open

        self.ping = ping

    def no_key_of_a_refused_call(self, cluster: SimCluster) -> Iterator[str]:
        """An invariant."""
        for one in cluster.awake:
            if any(key.key == FORBIDDEN.encode() for key in one.node.ownership.open_keys()):
                yield f"{one.name} opened a key for a refused call"

    async def run(self, cluster: SimCluster) -> list[str]:
        """Let services come and go under load; return what went wrong."""
        counters, rng = self.counters, dice("services", current_seed())
        nodes = await cluster.start(NODES, counters.service)
        await cluster.settled()
        cluster.check(self.no_key_of_a_refused_call)
        async with counters.load(cluster, keys=8, rate=15), trio.open_nursery() as nursery:
            nursery.start_soon(self._ask_for_the_forbidden, cluster)
            nursery.start_soon(self._ping, cluster)
            for _ in range(4):
                node = rng.choice(nodes)
                if fault := rng.choice(self.faults):
                    await cluster.random_fault(kinds=[fault], among=[node])
                else:
                    await self._come_and_go(node, rng.random())
                await cluster.settled()
                await trio.sleep(2)  # copies are complete again before the next node is lost
            nursery.cancel_scope.cancel()
        return [*self.wrong, *map(repr, counters.refused), *await counters.wrong(cluster)]

    async def _come_and_go(self, node: SimNode, chance: float) -> None:
        with trio.move_on_after(4 * chance):  # cancelled at any await
            await node.node.remove_service("counter")
        if chance < 0.5:
            await node.node.remove_service("counter") if "counter" in node.node._wiring.serving.services else None
        with trio.move_on_after(0 if chance < 0.2 else 10):
            await node.node.add_service(
                self.counters.service
            ) if "counter" not in node.node._wiring.serving.services else None
        if "counter" not in node.node._wiring.serving.services:
            await node.node.add_service(self.counters.service)
        elif "counter" not in node.node._wiring.offered_services:
            await node.node._wiring.offered_services.offer("counter")

    async def _ask_for_the_forbidden(self, cluster: SimCluster) -> None:
        while True:
            await trio.sleep(0.2)
            with trio.move_on_after(5):
                with suppress(PermissionError, CallError, NodeClosed):
                    await cluster.awake[0].node.call(self.counters.read, FORBIDDEN)

    async def _ping(self, cluster: SimCluster) -> None:
        """Make calls without a key, which any node with the service answers."""
        while True:
            await trio.sleep(0.1)
            for one in cluster.awake[:2]:
                try:
                    with trio.move_on_after(5):
                        await one.node.call(self.ping, None)
                except NodeClosed, ConnectionLost:
                    pass  # it has left, or crashed
                except CallError as error:
                    self.wrong.append(f"{trio.current_time():.2f}: {one.name} got {error!r}")


@pytest.mark.costly
@pytest.mark.parametrize("crashes", [True, False], ids=["with copies and crashes", "without either"])
async def test_resources_outlive_their_calls_and_no_count_is_lost_when_services_come_and_go(cluster, seed, crashes):
    assert await Scenario(crashes=crashes).run(cluster) == []


# ------------------------------------------------------------------------------------------------------ planted bugs


def found(*, first: int = 0, crashes: bool = True) -> bool:
    return is_found(lambda cluster: Scenario(crashes=crashes).run(cluster), by=InvariantBroken, first=first)


def test_resources_that_close_before_the_hand_off_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    close = Drainer.close

    async def close_resources_first(self: Drainer) -> None:
        await self._publish_ring.__self__._resources.close_all()  # type: ignore[attr-defined]
        await close(self)

    monkeypatch.setattr(Drainer, "close", close_resources_first)
    assert found(first=3)


def test_middleware_inside_the_turn_of_a_key_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def pass_inside_the_turn(self: RequestHandler, incoming: Any, terms: Any) -> Awaitable[object]:
        owned, bound = terms.owned.find(incoming.key), self.dispatcher.match(incoming.message)
        request = Request(node=self._node, key=incoming.key, message=incoming.message, deadline=incoming.deadline)

        def run(own: Any) -> Awaitable[object]:
            incoming.begin(declare=bound.endpoint.errors.describe)
            handle: Callable[[Request], Awaitable[object]] = lambda passed: bound.endpoint.run(  # noqa: E731
                replace(passed, own=own), bound.arguments
            )
            return Chain(terms.middleware, handle, is_stream=False)(request)

        return self._ownership.run(owned, incoming.key, run)

    monkeypatch.setattr(RequestHandler, "_pass_middleware", pass_inside_the_turn)
    assert found()


def test_states_that_go_with_the_handlers_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    async def drop_states(self: Ownership, service: str) -> None:
        for copy in [*self.store]:
            self.store.drop(copy.state_key)

    monkeypatch.setattr(Ownership, "hand_over_service", drop_states)
    assert found(crashes=False)
