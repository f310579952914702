"""Options of a load: handler, keys, rate and duration. Pure."""

from bisect import bisect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, Final
lazy import random

from swimring.errors import ConfigError

MOST_KEYS: Final = 1_000_000
MOST_AT_ONCE: Final = 10_000
DISTRIBUTIONS: Final = ("uniform", "zipf", "turn")
"""All keys equally often; the n-th key 1/n times as often as the first; one key after the other."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """One load.

    Attributes:
        service: the service of the handler.
        cmd: the handler.
        fields: its arguments.
        keys: number of different keys. With 0 the calls have no key, and any node answers.
        distribution: how often each key is used, one of `DISTRIBUTIONS`.
        concurrency: maximum number of simultaneous calls.
        rate: calls per second. None makes the next call as soon as one is answered.
        seconds: duration after the warm-up.
        calls: number of calls after which the load ends early.
        warm_up: seconds of calls that are not counted.
        within: seconds in which a call has to be answered.
        idempotent: whether a call is repeated if its answer is lost.
    """

    service: str
    cmd: str
    fields: Mapping[str, Any] = field(default_factory=dict)
    keys: int = 1_000
    distribution: str = "uniform"
    concurrency: int = 16
    rate: float | None = None
    seconds: float = 10.0
    calls: int | None = None
    warm_up: float = 1.0
    within: float = 10.0
    idempotent: bool = False

    def check(self) -> Plan:
        """Return the plan if it is valid.

        Raises:
            ConfigError: a number is out of range.
        """
        for name, value, low, high in (
            ("concurrency", self.concurrency, 1, MOST_AT_ONCE),
            ("keys", self.keys, 0, MOST_KEYS),
            ("calls", 1 if self.calls is None else self.calls, 1, None),
        ):
            if value < low or (high is not None and value > high):
                raise ConfigError(name, value, f"at least {low}" if high is None else f"from {low} to {high}")
        if self.rate is not None and not self.rate > 0:
            raise ConfigError("rate", self.rate, "a number of calls a second above 0")
        if self.distribution not in DISTRIBUTIONS:
            raise ConfigError("distribution", self.distribution, f"use one of: {', '.join(DISTRIBUTIONS)}")
        return self

    def key_chooser(self, rng: random.Random) -> Callable[[], str | None]:
        """Return a function that returns the key of the next call."""
        count = self.keys
        if count == 0:
            return lambda: None
        if self.distribution == "zipf":
            cumulative = list(accumulate(1 / rank for rank in range(1, count + 1)))
            return lambda: f"key-{bisect(cumulative, rng.random() * cumulative[-1])}"
        if self.distribution == "uniform":
            return lambda: f"key-{rng.randrange(count)}"
        numbers = iter(range(2**63))
        return lambda: f"key-{next(numbers) % count}"
