"""Keeps the round-trip time from this node to each other member, for the dashboard.

Gossip probes the members anyway, so this sends nothing: it observes those probes, and keeps a moving average.
"""

from typing import Final

from swimring.instrument import Instrument

MAX_MEMBERS: Final = 1_024
"""Members with a round-trip time. Further members are ignored until others are removed."""

_WEIGHT: Final = 0.3
"""Weight of the newest round trip in the moving average."""


class Trips(Instrument):
    """Observer of probes. Pass it to ``open_node(instruments=[trips])``."""

    timed = False

    def __init__(self) -> None:
        self._seconds: dict[str, float | None] = {}

    def seconds(self) -> dict[str, float | None]:
        """Return the smoothed round-trip time of each member; None if its last probe failed."""
        return dict(self._seconds)

    def probe_finished(self, name: str, rtt: float | None) -> None:
        """Add a round trip to the average of a member."""
        average = self._seconds.get(name)
        if name not in self._seconds and len(self._seconds) >= MAX_MEMBERS:
            return
        if rtt is None or average is None:
            self._seconds[name] = rtt
        else:
            self._seconds[name] = average + _WEIGHT * (rtt - average)

    def member_changed(self, name: str, status: str) -> None:
        """Remove a member that is not probed."""
        if status in {"dead", "left", "forgotten"}:
            self._seconds.pop(name, None)
