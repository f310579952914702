"""A circuit breaker: closed, then open for a pause, then one call is the probe (Nygard, "Release It!", 2007).

Failures of one key never open it, because one bad key must not cut off the others.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import random

FIRST_PAUSE: Final = 0.5
LONGEST_PAUSE: Final = 30.0
"""Seconds for which it is open. Each probe that fails doubles them. No probe keeps out the next for longer."""
_JITTER: Final = 0.25


class CircuitBreaker:
    """Opens when ``failures`` of the last ``window`` calls have failed, for at least two keys."""

    def __init__(self, *, window: int, failures: int, rng: random.Random) -> None:
        """Start closed."""
        self._last: deque[object] = deque(maxlen=window)  # the key of each failure, None for a success
        self._failures = failures
        self._rng = rng
        self._pause = self._until = 0.0
        self._is_probing = False
        self._probed_at = 0.0

    @property
    def is_open(self) -> bool:
        """Whether only probes may pass."""
        return self._pause > 0

    def wait(self, *, now: float) -> float:
        """Return the seconds after which a call may try to pass; 0 if one may pass, for which `begin` follows."""
        if not self._pause:
            return 0.0
        if self._is_probing and now < self._probed_at + LONGEST_PAUSE:  # without a deadline it may never end
            return FIRST_PAUSE
        return max(0.0, self._until - now)

    def begin(self, *, now: float) -> bool:
        """Let a call pass; return whether it is the probe. `end` has to follow."""
        self._is_probing = self.is_open
        self._probed_at = now
        return self._is_probing

    def end(self, *, is_probe: bool, failed: bool | None, key: object, now: float) -> None:
        """Take in the end of a call. ``failed`` is None if that shows nothing, as after an early cancellation."""
        if is_probe:
            self._is_probing = False
            if failed:
                self._open(min(2 * self._pause, LONGEST_PAUSE), now)
            elif failed is not None:
                self._pause = 0.0
        elif failed is not None and not self.is_open:
            # Each call without a key counts as a key.
            self._last.append((object() if key is None else key) if failed else None)
            keys = [one for one in self._last if one is not None] if failed else []
            if len(keys) >= self._failures and len(set(keys)) > 1:
                self._open(FIRST_PAUSE, now)

    def _open(self, pause: float, now: float) -> None:
        self._last.clear()
        self._pause, self._until = pause, now + pause * self._rng.uniform(1 - _JITTER, 1 + _JITTER)
