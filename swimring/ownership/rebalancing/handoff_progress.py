"""The progress of a drain: how many keys with state are still on this node."""

import operator
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import trio
import trio_util

SECONDS_PER_COPY: Final = 120e-6
"""The time to plan for the move of a small copy between two nodes that also serve calls."""


def hand_off_time(copies: int) -> float:
    """Return the seconds to plan for the drain of a node with so many copies."""
    return copies * SECONDS_PER_COPY


@dataclass(frozen=True, slots=True, kw_only=True)
class HandOff:
    """The progress of a hand-off at one moment."""

    total: int = 0
    """Keys with state that were on this node when the hand-off began."""
    left: int = 0
    """Those that are still to be transferred."""
    unsaved: int = 0
    """At the end: the states that are lost with this node, although other nodes of their services stay."""


class Progress:
    """The hand-off of one node, for any number of readers; a slow reader gets only the latest state."""

    def __init__(self) -> None:
        """Start with nothing to hand off."""
        self._state: Any = trio_util.AsyncValue((HandOff(), False))  # the progress, and whether it is the last

    @property
    def now(self) -> HandOff:
        """The current progress."""
        now: HandOff = self._state.value[0]
        return now

    def update(self, *, total: int, left: int, unsaved: int = 0) -> None:
        """Set the progress."""
        self._state.value = HandOff(total=total, left=left, unsaved=unsaved), self._state.value[1]

    def finish(self) -> None:
        """End the iterations of all readers."""
        self._state.value = self.now, True

    async def changes(self) -> AsyncGenerator[HandOff]:
        """Yield the current progress and each change, until the hand-off is over."""
        last = None
        while True:
            await trio.lowlevel.checkpoint()
            now, is_last = self._state.value
            if now != last:
                last = now
                yield now
            elif is_last:
                return
            else:
                await self._state.wait_value(partial(operator.ne, (last, False)))
