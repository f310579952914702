"""The log of a client that reaches no node. Its calls may wait without an error, so the log has to give the reason."""

import logging
from typing import Final

from swimring._internal.log_throttle import LogThrottle

WARN_AFTER: Final = 3.0
"""Seconds for which a connected client looks for another node before it warns. A restart often takes less."""
WARN_EVERY: Final = 60.0

_log = logging.getLogger("swimring.client")


class OutageLog:
    """Warns once in `WARN_EVERY` seconds, and logs the end of each outage of which it has warned."""

    def __init__(self) -> None:
        self._throttle = LogThrottle(WARN_EVERY)
        self._has_warned = False

    def report_failure(self, text: str, *, now: float) -> None:
        """Report that no node answers."""
        if self._throttle.admit(now):
            self._has_warned = True
            _log.warning("%s", text, extra={"event": "cluster.unreachable"})

    def report_answer(self, cluster: str) -> None:
        """Report that a node answers."""
        if self._has_warned:
            self._has_warned = False
            self._throttle.reset()
            _log.info("a node of cluster %s answers again", cluster, extra={"event": "cluster.reached"})
