"""Counters that are incremented, deleted a while later and never written again: none of them may return."""

from __future__ import annotations

import random
from itertools import count
from typing import TYPE_CHECKING

import trio

from swimring.errors import CallError

from . import counter_service

if TYPE_CHECKING:
    from collections.abc import Sequence

    from swimring import Node

RATE: float = 5.0
"""Keys that are made in a second."""
LONGEST: float = 10.0
"""Seconds for which a key exists, at most."""
_PATIENCE = 30.0


class DeletedKeys:
    """Makes and deletes keys of its own, and reads those of other load generators."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._numbers = count()
        self._made = 0
        self._using: trio.CancelScope | None = None
        self.deleted: list[str] = []
        """The keys whose deletion was acknowledged."""

    async def run(self, seed: int, others: Sequence[str]) -> None:
        """Make, read and delete keys until `stop`; ``others`` are the names of other load generators."""
        rng = random.Random(seed)
        with trio.CancelScope() as self._using:
            async with trio.open_nursery() as keys:
                while True:
                    await trio.sleep(rng.expovariate(RATE))
                    self._made = next(self._numbers)
                    keys.start_soon(self._use, f"{self._node.name}-{self._made}", rng.uniform(0, LONGEST))
                    reader = rng.choice((self._node.name, *others))
                    keys.start_soon(self._read, f"{reader}-{rng.randrange(self._made + 1)}")

    def stop(self) -> None:
        """End `run`. Keys whose deletion was not acknowledged are not checked."""
        if self._using is not None:
            self._using.cancel()

    async def _use(self, key: str, seconds: float) -> None:
        try:
            with trio.fail_after(_PATIENCE):
                await self._node.call(counter_service.add, key)
        except CallError, trio.TooSlowError:
            return  # it may run later, and the key would exist again with good reason
        await trio.sleep(seconds)
        while True:
            try:
                with trio.fail_after(_PATIENCE):
                    await self._node.call(counter_service.delete, key)
            except CallError, trio.TooSlowError:
                await trio.sleep(0.1)
            else:
                self.deleted.append(key)
                return

    async def _read(self, key: str) -> None:
        """Open a key: on the other side of a partition, that must not undo its deletion."""
        try:
            with trio.move_on_after(_PATIENCE):
                await self._node.call(counter_service.read, key)
        except CallError:
            pass  # reads of the load are checked elsewhere

    async def find_returned(self) -> list[str]:
        """Return the deleted keys that exist again."""
        returned, keys = [], iter(self.deleted)

        async def next_ones() -> None:
            for key in keys:
                with trio.fail_after(2 * _PATIENCE):
                    value = await self._node.call(counter_service.read, key)
                if value:
                    returned.append(f"{key} was deleted, and is back with {value}")

        async with trio.open_nursery() as hands:
            for _ in range(20):
                hands.start_soon(next_ones)
        return returned
