"""Back-off after failed dials: a pause for each peer that doubles with each failure, with jitter.

Without it, every call to a dead member would dial it again.
"""

import math
from typing import Final
lazy import random

from swimring._internal.error_codes import ErrorCode, with_code
from swimring._internal.value_class import value_class
from swimring.errors import Unreachable
from swimring.identity import Address

REFUSAL_LASTS_AFTER: Final = 10.0
"""Seconds of refused credentials after which calls stop waiting. Clocks differ, and new files take time to spread."""
_MAX_FAILURES: Final = 30  # further doublings exceed every limit, and a float would overflow


@value_class
class Pause:
    """The time until which an address is not dialled, after a failure."""

    address: Address
    failures: int
    until: float
    """Absolute time in seconds."""
    error: str
    """Reason of the last failure."""
    code: ErrorCode | None = None
    refused_since: float = math.inf
    """Since when each dial has ended with a refusal of credentials."""


class DialBackoff:
    """The pauses after failed dials, by the name of the peer."""

    def __init__(self, *, first: float, longest: float, most: int, rng: random.Random) -> None:
        """Start without pauses.

        Args:
            first: longest first pause, in seconds.
            longest: longest pause, in seconds.
            most: number of pauses that are kept. Beyond it the oldest is dropped.
            rng: source of the jitter.
        """
        self._first = first
        self._longest = longest
        self._most = most
        self._rng = rng
        self._pauses: dict[str, Pause] = {}

    def __len__(self) -> int:
        return len(self._pauses)

    def failed(
        self,
        name: str,
        address: Address,
        error: str,
        *,
        now: float,
        code: ErrorCode | None = None,
        is_refused: bool = False,
    ) -> ErrorCode | None:
        """Begin the pause after a failed dial of ``name``. Failures at different addresses are counted separately.

        ``is_refused`` says that one side has refused the credentials of the other. Return the code for waiting calls.
        """
        before = self._pauses.pop(name, None)
        if before is None or before.address != address:
            before = Pause(address=address, failures=0, until=now, error="")
        failures = before.failures
        refused_since = min(now, before.refused_since) if is_refused else math.inf
        if now >= refused_since + REFUSAL_LASTS_AFTER:
            code = ErrorCode.LASTING_REFUSAL
        ceiling = min(self._longest, self._first * 2.0**failures)
        while len(self._pauses) >= self._most:
            del self._pauses[next(iter(self._pauses))]
        self._pauses[name] = Pause(
            address=address,
            failures=min(failures + 1, _MAX_FAILURES),
            until=now + ceiling * self._rng.uniform(0.5, 1.0),
            error=error,
            code=code,
            refused_since=refused_since,
        )
        return code

    def reached(self, name: str) -> None:
        """Reset the back-off of ``name`` after a successful dial."""
        self._pauses.pop(name, None)

    def pause(self, name: str, address: Address, *, now: float) -> Pause | None:
        """Return the present pause of ``name`` at ``address``, or None."""
        pause = self._pauses.get(name)
        return pause if pause is not None and pause.address == address and pause.until > now else None

    def check(self, name: str, address: Address, *, now: float) -> None:
        """Raise `Unreachable` during a pause of ``name`` at ``address``."""
        if (pause := self.pause(name, address, now=now)) is not None:
            error = Unreachable(f"{pause.error} (a moment ago)", owner=name, retry_after=pause.until - now)
            raise with_code(pause.code, error)

    def seconds_left(self, name: str, *, now: float) -> float | None:
        """Return the rest of the pause of ``name``, or None if there is no pause."""
        pause = self._pauses.get(name)
        return None if pause is None or pause.until <= now else pause.until - now
