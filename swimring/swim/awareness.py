"""Local health: how far this node trusts its own clock and network (Lifeguard, LHA-Probe).

A node whose probes fail without a nack from the relays, or that has to refute a suspicion, is probably the slow one.
It then probes less often and waits longer, so that its own slowness does not get healthy members suspected.
"""


class Awareness:
    """A score from 0 (healthy) to a limit. Probe interval and ping timeout are multiplied by the score + 1."""

    def __init__(self, limit: int) -> None:
        """Start healthy. ``limit`` is the worst score."""
        self._limit = limit
        self._score = 0
        self.lag = 0.0
        """Seconds by which the timers of this process were late: the maximum over the last 10 probe intervals."""

    @property
    def score(self) -> int:
        """The current score; 0 is healthy."""
        return self._score

    @property
    def factor(self) -> int:
        """The multiplier of intervals and timeouts, at least 1."""
        return self._score + 1

    def adjust(self, delta: int) -> None:
        """Add ``delta`` to the score, within its limits: -1 for an answered probe, positive for a sign of trouble."""
        self._score = min(self._limit, max(0, self._score + delta))

    def __repr__(self) -> str:
        return f"<Awareness {self._score}/{self._limit}>"
