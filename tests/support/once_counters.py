"""Counters that keep a list of all that was added, so that each increment can be found in the state, once or more."""

from __future__ import annotations

import itertools
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import trio

from swimring.errors import CallError, NodeClosed
from swimring.service import Request, Service
from swimring.testing import current_seed, dice

if TYPE_CHECKING:
    import random

    from swimring.testing import SimCluster


@dataclass
class Tokens:
    """The state of one counter."""

    added: list[int] = field(default_factory=list)


class NotToday(Exception):
    """The handler refuses after it has changed the state."""


class OnceCounters:
    """A service with ``once=True``, and what its callers were told."""

    def __init__(
        self, *, replicas: int = 2, work: float = 0.0, one_at_a_time: bool = True, keys: int = 6, pure: bool = False
    ) -> None:
        self.service = Service("tokens", errors=[NotToday])
        self.owned = self.service.own_keys(Tokens, replicas=replicas, one_at_a_time=one_at_a_time)
        self.keys = [f"c{number}" for number in range(keys)]
        self.answers: dict[tuple[str, int], int] = {}
        """By key and token, the length of the list that the caller was told."""
        self.refused: set[tuple[str, int]] = set()
        """What was added by handlers that raised, and must not be in the state."""
        self.seen: list[tuple[str, list[int]]] = []
        """The tokens of a key that errors and shared reads have reported."""
        self.failed: list[str] = []
        """Calls with enough time that failed all the same."""
        self.ended: set[tuple[str, int]] = set()
        """What was added by handlers that came to their end."""
        self.silent = ""
        """The node that makes no calls."""
        self._numbers = itertools.count(1)
        self._register(work=work, one_at_a_time=one_at_a_time, pure=pure)

    def _register(self, *, work: float, one_at_a_time: bool, pure: bool) -> None:
        @self.service.on("add", once=True, pure=pure)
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
        async def read(request: Request) -> list[int]:
            own = self.owned.of(request)
            if not own.kept:
                await own.checkpoint()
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
        place = key, token
        if refuse:
            self.refused.add(place)
        with trio.move_on_after(patience):
            try:
                self.answers[place] = await node.call(self.add, key, token, refuse=refuse)
                if token % 5 == 0:
                    self.seen.append((key, await node.call(self.look, key)))
                    if token not in self.seen[-1][1]:
                        self.failed.append(f"{place} was missing in a later read")
            except NotToday as refusal:
                self.seen.append((key, refusal.args[0]))
                return
            except NodeClosed:
                return
            except CallError as error:
                if patience == 60 and asker.running and asker.node is node:
                    self.failed.append(f"{place}: {error!r}")
            else:
                return
        if patience == 60 and asker.running and asker.node is node and place not in self.answers:
            self.failed.append(f"{place} had no answer")

    async def add_many(self, cluster: SimCluster, calls: trio.Nursery, rng: random.Random) -> None:
        """Start 60 calls within 10 ms, and return amid them."""

        async def add_later(delay: float, key: str) -> None:
            await trio.sleep(delay)
            await self.add_one(cluster, key)

        for _ in range(60):
            calls.start_soon(add_later, rng.uniform(0, 0.01), rng.choice(self.keys))
        await trio.sleep(rng.uniform(0.001, 0.014))

    async def wrong(self, cluster: SimCluster) -> list[str]:
        """What the states say that does not fit what callers were told."""
        wrong = list(self.failed)
        for key in self.keys:
            with trio.fail_after(60):
                added = await cluster.awake[0].node.call(self.read, key)
            wrong += [f"{key}: {token} counts {times} times" for token, times in Counter(added).items() if times > 1]
            wrong += [f"{key}: {token} counts, but was refused" for token in added if (key, token) in self.refused]
            wrong += [f"{key}: {token} counts, but was cancelled" for token in added if (key, token) not in self.ended]
            reported = [seen for of, seen in self.seen if of == key]
            wrong += [f"{key}: {seen} was taken back" for seen in reported if added[: len(seen)] != seen]
            told = [(token, length) for (of, token), length in self.answers.items() if of == key]
            wrong += [f"{key}: {token} was lost" for token, _ in told if token not in added]
            wrong += [
                f"{key}: {token} was told {length}" for token, length in told if added[length - 1 :][:1] != [token]
            ]
        return wrong
