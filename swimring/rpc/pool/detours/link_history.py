"""What a node remembers about its link to each member: how often it broke, and whether it needed a tunnel.

When a direct link breaks under an open connection, its calls wait through 15 s of silence. A link that flaps would cost
that again and again, if calls returned to it as soon as it works. So it has to work for a while first, and for longer
the more often it has broken: *flap damping*, as for routes in RFC 2439. Both ends count the breaks, since either may
dial the next tunnel.
"""

import math
from dataclasses import dataclass
from typing import Final

from swimring.identity import NodeId

STEADY_FOR: Final = (0.0, 0.0, 16.0, 16.0, 120.0)
"""Seconds for which a link has to work before it replaces a tunnel, by the number of its breaks."""
FORGIVEN_AFTER: Final = 600.0
"""Seconds without a break after which the earlier ones do not count."""
_JUST_BROKEN_FOR: Final = 10.0
_MOST_LINKS: Final = 4096


@dataclass(slots=True)
class _Link:
    breaks: int = 0
    broke_at: float = -math.inf
    is_tunnelled: bool = False

    def recent_breaks(self, now: float) -> int:
        return self.breaks if now < self.broke_at + FORGIVEN_AFTER else 0


class LinkHistory:
    """The links that have had trouble, by the process at their other end. Beyond 4,096 the oldest is forgotten."""

    def __init__(self) -> None:
        self._links: dict[NodeId, _Link] = {}

    def note_connected(self, peer: NodeId, *, is_tunnelled: bool) -> None:
        """Record the kind of connection that takes the calls to ``peer`` from here on."""
        if is_tunnelled or peer in self._links:
            self._link(peer).is_tunnelled = is_tunnelled

    def note_break(self, peer: NodeId, *, now: float) -> None:
        """Record that a direct connection to ``peer`` has ended without a GOAWAY."""
        link = self._link(peer)
        link.breaks = link.recent_breaks(now) + 1
        link.broke_at = now

    def has_just_broken(self, peer: NodeId, *, now: float) -> bool:
        """Return whether a direct connection to ``peer`` has broken within the last 10 s."""
        return peer in self._links and now < self._links[peer].broke_at + _JUST_BROKEN_FOR

    def was_tunnelled(self, peer: NodeId) -> bool:
        """Return whether the latest connection to ``peer``, open or not, is one through a relay."""
        return peer in self._links and self._links[peer].is_tunnelled

    def steady_for(self, peer: NodeId, *, now: float) -> float:
        """Return the seconds for which the link to ``peer`` has to work before calls return to it."""
        breaks = self._links[peer].recent_breaks(now) if peer in self._links else 0
        return STEADY_FOR[min(breaks, len(STEADY_FOR) - 1)]

    def _link(self, peer: NodeId) -> _Link:
        link = self._links.pop(peer, None) or _Link()
        self._links[peer] = link
        if len(self._links) > _MOST_LINKS:
            del self._links[next(iter(self._links))]
        return link
