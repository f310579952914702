"""The pauses before a stream is opened again that has broken."""

import random
from typing import Final

from swimring.service.recipe_interface import Backoff

_FIRST: Final = 0.02
_LONGEST: Final = 1.0


class JitteredBackoff:
    """Random pauses, each up to twice as long as the last one could be."""

    def __init__(self, rng: random.Random) -> None:
        """Start with a short pause."""
        self._rng = rng
        self._limits = Backoff(_FIRST, _LONGEST)

    def reset(self) -> None:
        """Begin anew, because the stream was open meanwhile."""
        self._limits.reset()

    def next_pause(self) -> float:
        """Return the seconds to wait."""
        return self._rng.uniform(0, self._limits.next_pause())
