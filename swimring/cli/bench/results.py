"""Latency histogram and error counts of many calls. Pure, and of bounded size.

Durations are counted in buckets whose bounds grow by 1 %, so a percentile is off by at most half of that.
"""

import math
from collections import Counter
from typing import Final

_STEP: Final = math.log(1.01)
_SHORTEST: Final = 1e-7
MOST_KINDS: Final = 100
"""Kinds of errors with a count of their own. The rest counts as `OTHER`."""
OTHER: Final = "other"
SHARES: Final = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p99.9": 0.999}


class CallStats:
    """Counts of finished calls."""

    def __init__(self) -> None:
        self.succeeded = 0
        self.errors: Counter[str] = Counter()
        """Failed calls by the kind of error."""
        self._buckets: Counter[int] = Counter()
        self._sum = 0.0
        self._shortest = math.inf
        self._longest = 0.0

    @property
    def failed(self) -> int:
        """Number of failed calls."""
        return self.errors.total()

    @property
    def calls(self) -> int:
        """Number of all calls."""
        return self.succeeded + self.failed

    def record(self, seconds: float, error: str | None = None) -> None:
        """Add a call, with the kind of its error if it failed. Durations of failed calls are ignored."""
        if error is not None:
            kind = error if error in self.errors or len(self.errors) < MOST_KINDS else OTHER
            self.errors[kind] += 1
            return
        self.succeeded += 1
        self._sum += seconds
        self._shortest = min(self._shortest, seconds)
        self._longest = max(self._longest, seconds)
        self._buckets[math.floor(math.log(max(seconds, _SHORTEST)) / _STEP)] += 1

    def add(self, other: CallStats) -> None:
        """Add all calls of `other`."""
        self.succeeded += other.succeeded
        self.errors.update(other.errors)
        self._buckets.update(other._buckets)
        self._sum += other._sum
        self._shortest = min(self._shortest, other._shortest)
        self._longest = max(self._longest, other._longest)

    def latency(self, share: float) -> float | None:
        """Return the seconds that `share` of the successful calls did not exceed; None without such calls."""
        if not self.succeeded:
            return None
        wanted = share * self.succeeded
        seen = 0
        for number in sorted(self._buckets):
            seen += self._buckets[number]
            if seen >= wanted:
                break
        middle = math.exp((number + 0.5) * _STEP)
        return min(max(middle, self._shortest), self._longest)

    def latencies(self) -> dict[str, float | None]:
        """Return minimum, mean, percentiles and maximum in seconds."""
        if not self.succeeded:
            return dict.fromkeys(("min", "mean", *SHARES, "max"))
        percentiles = {name: self.latency(share) for name, share in SHARES.items()}
        return {"min": self._shortest, "mean": self._sum / self.succeeded, **percentiles, "max": self._longest}
