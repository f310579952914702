"""Limits the reports about two processes that claim one name.

If an operator starts two nodes with the same name, each keeps announcing its own address, and every datagram repeats
the conflict. The operator needs to hear of it at once, but not a hundred times a second.
"""

from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Final

from swimring._internal.log_throttle import LogThrottle

from .events import NameConflicted
from .member import Member

_CONFLICT_INTERVAL: Final = 60.0
_CONFLICT_ADDRESSES: Final = 4
_CONFLICT_NAMES: Final = 256


@dataclass(slots=True)
class _Contenders:
    """Reports about one name: a throttle for its addresses, and the number of claims left out since the last report."""

    reports: LogThrottle = field(
        default_factory=lambda: LogThrottle(_CONFLICT_INTERVAL, max_subjects=_CONFLICT_ADDRESSES)
    )
    suppressed: int = 0


class NameConflicts:
    """Reports names that two addresses claim: the first claim at once, then one a minute with the number of claims.

    It reports at most 4 addresses a minute for each name, and follows the 256 names that were claimed last.
    """

    def __init__(self) -> None:
        self._contenders: OrderedDict[str, _Contenders] = OrderedDict()

    def check(self, winner: Member, other: Member, *, now: float) -> tuple[NameConflicted, ...]:
        """Return the event that ``other`` claims the name of ``winner`` from another address, if one is due."""
        if winner.address == other.address:
            return ()
        contenders = self._contenders.setdefault(winner.name, _Contenders())
        self._contenders.move_to_end(winner.name)
        if len(self._contenders) > _CONFLICT_NAMES:
            self._contenders.popitem(last=False)
        if not contenders.reports.admit(now, other.address):
            contenders.suppressed += 1
            return ()
        repeated = contenders.suppressed
        contenders.suppressed = 0
        return (NameConflicted(member=winner, other=other.address, repeated=repeated),)
