"""Counters that keep a list of all that was added, so that each increment can be found in the state, once or more."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import trio

from swimring.errors import CallError, NodeClosed
from swimring.service import Request, Service
from swimring.testing import UNKNOWN, Model, current_seed, dice, operation
from tests.support.state.in_turn import in_turn

if TYPE_CHECKING:
    import random

    from swimring import Node
    from swimring.testing import SimCluster


@dataclass
class Tokens:
    """The state of one counter."""

    added: list[int] = field(default_factory=list)


class NotToday(Exception):
    """The handler refuses after it has changed the state."""


class FinalLists(Model):
    """Lists that grow to the given ones. The state is the length, so the search has only one order of writes to try."""

    initial = 0
    reads = frozenset({"read"})

    def __init__(self, lists: dict[str, list[int]]) -> None:
        self._lists = lists

    def step(self, state, operation, result):
        final = self._lists[operation.key]
        if operation.name == "read":
            return state if result in (UNKNOWN, final[:state]) else None
        is_next = final[state : state + 1] == list(operation.arguments)
        return state + 1 if is_next and result in (UNKNOWN, state + 1) else None


class OnceCounters:
    """A service with ``once=True``, whose callers record their calls with `operation`."""

    def __init__(
        self, *, replicas: int = 2, work: float = 0.0, one_at_a_time: bool = True, keys: int = 6, pure: bool = False
    ) -> None:
        self.service = Service("tokens", errors=[NotToday])
        self.owned = self.service.own_keys(Tokens, replicas=replicas, one_at_a_time=one_at_a_time)
        self.keys = [f"c{number}" for number in range(keys)]
        self.failed: list[str] = []
        """Calls with enough time that failed all the same."""
        self.ended: set[tuple[str, int]] = set()
        """What was added by handlers that came to their end."""
        self.silent = ""
        """The node that makes no calls."""
        self._numbers = itertools.count(1)
        self._register(work=work, one_at_a_time=one_at_a_time, pure=pure)

    def _register(self, *, work: float, one_at_a_time: bool, pure: bool) -> None:
        @self.service.on("add", once=True, cancellable=True, pure=pure)
        async def add(request: Request, token: int, refuse: bool = False) -> int:
            if work or not pure:
                await trio.sleep(work)
            own = self.owned.of(request)
            own.state.added.append(token)
            if one_at_a_time and work:
                await trio.sleep(work)
            if refuse:
                raise NotToday(own.state.added[:-1])
            await own.checkpoint()
            self.ended.add((str(request.key), token))
            return len(own.state.added)

        @self.service.on("read", idempotent=True)
        @in_turn
        async def read(request: Request) -> list[int]:
            own = self.owned.of(request)
            return own.state.added

        @self.service.on("look", idempotent=True, shared=True)
        async def look(request: Request) -> list[int]:
            return self.owned.of(request).state.added

        self.add, self.read, self.look = add, read, look

    async def add_one(self, cluster: SimCluster, key: str) -> None:
        """Add a token from some node, often from the owner itself; some callers give up, and some handlers refuse."""
        token = next(self._numbers)
        rng = dice("call", current_seed(), token)
        askers = [one for one in cluster.awake if one.name != self.silent]
        asker = rng.choice(askers)
        if rng.random() < 0.3:
            asker = next((one for one in askers if one.name == asker.node.lookup(key).name), asker)
        node, refuse, patience = asker.node, rng.random() < 0.1, 60.0 if rng.random() < 0.7 else rng.uniform(0, 0.02)
        try:
            with trio.fail_after(patience):
                await self._add_and_look(node, key, token, refuse=refuse)
        except NodeClosed:
            pass
        except (CallError, trio.TooSlowError) as error:
            if patience == 60 and asker.running and asker.node is node:
                self.failed.append(f"{token} for {key}: {error!r}")

    async def _add_and_look(self, node: Node, key: str, token: int, *, refuse: bool) -> None:
        # A handler that refuses must leave the list as it was, and its error shows that list.
        with operation("read", key) if refuse else operation("add", key, token) as call:
            try:
                call.result = await node.call(self.add, key, token, refuse=refuse)
            except NotToday as refusal:
                call.result = refusal.args[0]
        if token % 5 == 0 and not refuse:
            with operation("read", key) as call:
                call.result = await node.call(self.look, key)

    async def add_many(self, cluster: SimCluster, calls: trio.Nursery, rng: random.Random) -> None:
        """Start 60 calls within 10 ms, and return amid them."""

        async def add_later(delay: float, key: str) -> None:
            await trio.sleep(delay)
            await self.add_one(cluster, key)

        for _ in range(60):
            calls.start_soon(add_later, rng.uniform(0, 0.01), rng.choice(self.keys))
        await trio.sleep(rng.uniform(0.001, 0.014))

    async def read_all(self, cluster: SimCluster) -> dict[str, list[int]]:
        """Return the list of each key."""
        lists = {}
        for key in self.keys:
            with trio.fail_after(60), operation("read", key) as call:
                lists[key] = call.result = await cluster.awake[0].node.call(self.read, key)
        return lists
