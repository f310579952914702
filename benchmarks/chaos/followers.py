"""Followers of counters under load: none may see a counter go back, and all end with its newest value."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from . import counter_service

if TYPE_CHECKING:
    from swimring import Node

KEYS = 20
"""The counters that are followed, ``k0`` and those after it."""
_PATIENCE = 30.0


class Followers:
    """Follows some counters from the beginning of the load until `check`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._last: dict[str, int | None] = {}
        self._following: trio.CancelScope | None = None
        self._changed = trio.Event()
        self.wrong: list[str] = []
        """What followers saw that must not happen."""
        self.gaps = 0

    async def run(self, keys: int, *, is_cut: bool) -> None:
        """Follow up to `KEYS` counters. If the cluster ``is_cut``, the other side may win with a smaller value."""
        with trio.CancelScope() as self._following:
            async with trio.open_nursery() as nursery:
                for number in range(min(keys, KEYS)):
                    nursery.start_soon(self._follow, f"k{number}", is_cut)

    async def _follow(self, key: str, is_cut: bool) -> None:
        self._last[key] = None
        async with self._node.follow(counter_service.watch, key) as values:
            async for value in values:
                last, self._last[key] = self._last[key], value
                if last is not None and not is_cut and (value is None or value < last):
                    self.wrong.append(f"a follower saw {key} go back from {last} to {value}")
                self.gaps += values.gaps
                self._changed.set()
                self._changed = trio.Event()

    async def check(self) -> list[str]:
        """Return what was wrong, also where the newest value of a counter does not arrive."""
        for key in self._last:
            with trio.fail_after(2 * _PATIENCE):
                value = await self._node.call(counter_service.add, key, 0)  # which keeps the value
            with trio.move_on_after(_PATIENCE) as patience:
                while self._last[key] != value:
                    await self._changed.wait()
            if patience.cancelled_caught:
                self.wrong.append(f"a follower of {key} has {self._last[key]}, not {value}")
        if self.gaps:
            self.wrong.append(f"followers counted {self.gaps} gaps")
        if self._following is not None:
            self._following.cancel()
        return self.wrong
