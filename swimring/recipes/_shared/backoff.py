"""The pauses before a stream is opened again that has broken."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import random

_FIRST: Final = 0.02
_LONGEST: Final = 1.0


class Backoff:
    """Random pauses, each up to twice as long as the last one could be."""

    def __init__(self, rng: random.Random) -> None:
        """Start with a short pause."""
        self._rng = rng
        self._longest = _FIRST

    def reset(self) -> None:
        """Begin anew, because the stream was open meanwhile."""
        self._longest = _FIRST

    def next_pause(self) -> float:
        """Return the seconds to wait."""
        pause = self._rng.uniform(0, self._longest)
        self._longest = min(2 * self._longest, _LONGEST)
        return pause
