"""The calls of a load: their times, their records, and the values that counters may have after them.

This module imports only the standard library, because the program for casty uses it as well.
"""

# ruff: noqa: TID251 - latencies are compared with moments of another process

from __future__ import annotations

import time
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import random
    from collections.abc import Iterator, Sequence

MOST_IN_FLIGHT = 20_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """The outcome of one call."""

    key: str
    due: float
    """The time at which it was due, on the monotonic clock of this machine."""
    latency: float
    """Seconds from `due` until its end."""
    overrun: float
    """Seconds by which it exceeded its deadline."""
    error: str
    """The error; empty if it was answered."""
    idempotent: bool


def record_of(key: str, due: float, began: float, error: str, patience: float, *, idempotent: bool) -> Record:
    """Return the record of a call that has just ended."""
    now = time.monotonic()
    return Record(
        key=key,
        due=due,
        latency=now - due,
        overrun=max(0.0, now - began - patience),
        error=error,
        idempotent=idempotent,
    )


class Book:
    """The values that each counter may have, by the calls so far."""

    def __init__(self) -> None:
        self.began: Counter[str] = Counter()
        self.acknowledged: Counter[str] = Counter()
        self.maybe: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()
        self.wrong: list[str] = []

    def check(self, key: str, value: int, least: int) -> None:
        """Record an answer as wrong unless it is between the acknowledged and the started increments."""
        most = self.began[key] - self.refused[key]
        if not least <= value <= most:
            self.wrong.append(f"{key}: {value}, not {least} to {most}")

    def fail(self, key: str, error: str) -> None:
        """Record a failed increment as refused, or as possibly executed."""
        (self.refused if error.endswith("refused") else self.maybe)[key] += 1

    def counted(self, most: int) -> list[str]:
        """Return the ``most`` keys with the most increments."""
        return sorted(self.began, key=lambda key: (-self.began[key], key))[:most]

    def complaint(self, key: str, value: int) -> str | None:
        """Describe what is wrong with the final value of a key; None if it is right.

        A call that has failed with ``maybe_executed`` may have counted. `failures` reports such calls on their own.
        """
        least = self.acknowledged[key]
        limit = least + self.maybe[key]
        return None if least <= value <= limit else f"{key}: {value}, not {least} to {limit}"


def arrivals(rng: random.Random, keys: int, rate: float, reads: float) -> Iterator[tuple[float, str, bool]]:
    """Yield the delay, the key and whether it only reads, for each call; a share ``reads`` of them do."""
    while True:
        wait = rng.expovariate(rate)  # a Poisson process, which does not slow down when calls do
        yield wait, f"k{rng.randrange(keys)}", rng.random() < reads


def longest_wait(records: Sequence[Record], first: float, last: float) -> float:
    """Return the longest wait after ``first`` of an idempotent call that was due before ``last``, in seconds."""
    waits = (one.due + one.latency - max(one.due, first) for one in records if one.idempotent and one.due < last)
    return max(waits, default=0.0)


def summary(records: Sequence[Record]) -> dict[str, Any]:
    """Return counts, and latencies of answered calls in seconds."""
    answered = sorted(record.latency for record in records if not record.error)
    slowest = sorted(records, key=lambda record: -record.latency)[:5]
    return {
        "calls": len(records),
        "answered": len(answered),
        "failed": dict(Counter(record.error for record in records if record.error and not record.idempotent)),
        "failed_idempotent": dict(Counter(record.error for record in records if record.error and record.idempotent)),
        "p50": _share(answered, 0.5),
        "p99": _share(answered, 0.99),
        "worst": answered[-1] if answered else None,
        "overrun": max((record.overrun for record in records), default=0.0),
        "slowest": [
            {"key": one.key, "due": one.due, "latency": one.latency, "error": one.error, "idempotent": one.idempotent}
            for one in slowest
        ],
    }


def _share(ascending: Sequence[float], share: float) -> float | None:
    return ascending[min(len(ascending) - 1, int(share * len(ascending)))] if ascending else None
