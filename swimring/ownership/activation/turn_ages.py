"""The age of the oldest turn of each service, which shows a hung key even if no other call waits for it.

Reading the clock at the beginning of each turn would cost every call time. So the numbers of the turns are sampled, and
the age of a turn counts from the first sample that has its number.
"""

import math
from collections.abc import Callable, Iterable
from typing import Final

from swimring.ownership.turns.key_lock import NO_TURN

from .activation import Activation

SAMPLE_INTERVAL: Final = 10.0


class TurnAges:
    """The turns that the last sample has found in the open keys of one node."""

    def __init__(self, open_keys: Iterable[Activation], now: Callable[[], float]) -> None:
        """``open_keys`` is a view that follows the keys as they open and close."""
        self._open_keys = open_keys
        self._now = now
        self._sampled_at = -math.inf
        self._seen: dict[int, tuple[Activation, float]] = {}
        """By the number of a turn, its key and the time of its first sample."""

    def heartbeat(self) -> None:
        """Take a sample if one is due."""
        if self._now() >= self._sampled_at + SAMPLE_INTERVAL:
            self._sample(self._now())

    def count_skipped(self, seconds: float, _renewed: object) -> None:
        """Take a sample dated before the ``seconds`` that a simulation has skipped, since each turn is that old."""
        self._sample(self._now() - seconds)

    def _sample(self, at: float) -> None:
        before = self._seen
        self._seen = {}
        for activation in self._open_keys:
            if activation.has_calls and activation.current_turn > NO_TURN:
                self._seen[activation.current_turn] = before.get(activation.current_turn, (activation, at))
        self._sampled_at = at

    def age_of(self, turn: int) -> float:
        """Return the seconds since the first sample with ``turn``; 0 if none has it."""
        return self._now() - self._seen[turn][1] if turn in self._seen else 0.0

    def oldest(self, services: Iterable[str]) -> dict[str, float]:
        """Return the seconds for each service; 0 if none of its sampled turns still lasts."""
        ages = dict.fromkeys(services, 0.0)
        for number, (activation, since) in self._seen.items():
            if activation.current_turn == number:
                service = activation.owned.service
                ages[service] = max(ages.get(service, 0.0), self._now() - since)
        return ages
