"""A *circuit breaker*: calls to a node that keeps failing fail at once, and do not wait (Nygard, "Release It!", 2007).

    closed     calls pass. Too many failures among the last calls open the breaker
    open       no call passes, until a pause is over
    half open  one call passes, the *probe*. Its success closes the breaker; its failure opens it for twice as long

Failures of one key never open it, because one bad key must not cut off the others.
"""

from collections import deque
from typing import Final
lazy import random

from swimring._internal.backoff import Backoff

FIRST_PAUSE: Final = 0.5
LONGEST_PAUSE: Final = 30.0
"""The most seconds for which it stays open. The pause begins at `FIRST_PAUSE`, and each failed probe doubles it.

It is also the longest time for which a probe without an answer keeps out the next one.
"""
_JITTER: Final = 0.25


class CircuitBreaker:
    """Opens when ``failures`` of the last ``window`` calls have failed, for at least two keys."""

    def __init__(self, *, window: int, failures: int, rng: random.Random) -> None:
        """Start closed."""
        self._last: deque[object] = deque(maxlen=window)  # the key of each failure, None for a success
        self._failures = failures
        self._rng = rng
        self.is_open = False
        """Whether only probes may pass."""
        self._pauses = Backoff(FIRST_PAUSE, LONGEST_PAUSE)
        self._until = 0.0
        self._is_probing = False
        self._probed_at = 0.0

    def wait(self, *, now: float) -> float:
        """Return the seconds after which a call may try to pass; 0 if one may pass, for which `begin` follows."""
        if not self.is_open:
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
            if failed and self.is_open:
                self._pause_calls(self._pauses.next_pause(), now)
            elif failed:  # a later probe has closed the breaker meanwhile, and it stays closed
                self._pause_calls(0.0, now)
            elif failed is not None:
                self.is_open = False
        elif failed is not None and not self.is_open:
            # Each call without a key counts as a key.
            self._last.append((object() if key is None else key) if failed else None)
            if failed and self._has_too_many_failures():
                self.is_open = True
                self._pauses.reset()
                self._pause_calls(self._pauses.next_pause(), now)

    def _has_too_many_failures(self) -> bool:
        failed_keys = [key for key in self._last if key is not None]
        return len(failed_keys) >= self._failures and len(set(failed_keys)) > 1

    def _pause_calls(self, pause: float, now: float) -> None:
        self._last.clear()
        self._until = now + pause * self._rng.uniform(1 - _JITTER, 1 + _JITTER)
