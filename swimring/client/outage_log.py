"""The log of a client that reaches no node. Its calls may wait without an error, so the log has to give the reason."""

from __future__ import annotations

import logging
import math
from typing import Final

WARN_AFTER: Final = 3.0
"""Seconds for which a connected client looks for another node before it warns. A restart often takes less."""
WARN_EVERY: Final = 60.0

_log = logging.getLogger("swimring.client")


class OutageLog:
    """Warns once in `WARN_EVERY` seconds, and logs the end of each outage of which it has warned."""

    def __init__(self) -> None:
        self._warned_at = -math.inf

    def report_failure(self, text: str, *, now: float) -> None:
        """Report that no node answers."""
        if now >= self._warned_at + WARN_EVERY:
            self._warned_at = now
            _log.warning("%s", text, extra={"event": "cluster.unreachable"})

    def report_answer(self, cluster: str) -> None:
        """Report that a node answers."""
        if self._warned_at != -math.inf:
            self._warned_at = -math.inf
            _log.info("a node of cluster %s answers again", cluster, extra={"event": "cluster.reached"})
