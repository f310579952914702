"""Reports the writes that no other zone holds, because the nodes there are full.

A spare node stands in for a full replica, and it may be in the owner's zone. Unlike a silent replica, a full one does
not get the copy later, so the write would be lost with that zone. It is acknowledged all the same: a refusal would let
one small zone stop the writes of all others, and also those that shrink a state.
"""

import logging
from collections.abc import Collection
from typing import Final

from swimring._internal.log_throttle import LogThrottle
from swimring.ownership.leases.context import Context

_log = logging.getLogger("swimring.ownership")
_WARN_EVERY: Final = 60.0


class FullZones:
    """Counts and logs such writes of one owner."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._warnings = LogThrottle(_WARN_EVERY)
        self.writes_in_one_zone = 0

    def check(self, service: str, *, holders: Collection[str], full: Collection[str]) -> None:
        """Look at a write that ``holders`` have stored, and that the ``full`` nodes have declined."""
        zones = self._context.rings.ring(service).zones
        own_zone = zones.get(self._context.me)
        if own_zone is None:
            return  # the service has no zones, or this node has left its ring
        if any(zones.get(name, own_zone) != own_zone for name in holders):
            return
        full_elsewhere = [name for name in full if zones.get(name, own_zone) != own_zone]
        if not full_elsewhere:
            return  # the other zones are silent, and get the copy when they answer again
        self.writes_in_one_zone += 1
        if self._warnings.admit(self._context.now(), service):
            peer = full_elsewhere[0]
            text = "%s is full, so writes of %s stay in zone %s, and would be lost with it: add nodes to other zones"
            _log.warning(text, peer, service, own_zone, extra={"event": "zone.full", "peer": peer})
