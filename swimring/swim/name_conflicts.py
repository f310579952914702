"""Limits the reports about two processes that claim one name, since their rumours return with every datagram."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from .events import NameConflicted

if TYPE_CHECKING:
    from swimring.identity import Address

    from .member import Member

_CONFLICT_INTERVAL: Final = 60.0
_CONFLICT_ADDRESSES: Final = 4
_CONFLICT_NAMES: Final = 256


@dataclass(slots=True)
class _Claims:
    """Reports about one name: the time of the last one for each address, and the number of claims left out since."""

    reported: dict[Address, float] = field(default_factory=dict)
    suppressed: int = 0


class NameConflicts:
    """Reports names that two addresses claim: the first claim at once, then one a minute with the number of claims.

    It reports at most 4 addresses a minute for each name, and follows the 256 names that were claimed last.
    """

    def __init__(self) -> None:
        self._claims: OrderedDict[str, _Claims] = OrderedDict()

    def check(self, kept: Member, other: Member, *, now: float) -> tuple[NameConflicted, ...]:
        """Return the event that ``other`` claims the name of ``kept`` from another address, if one is due."""
        if kept.address == other.address:
            return ()
        claims = self._claims.setdefault(kept.name, _Claims())
        self._claims.move_to_end(kept.name)
        if len(self._claims) > _CONFLICT_NAMES:
            self._claims.popitem(last=False)
        claims.reported = {
            address: reported for address, reported in claims.reported.items() if now - reported < _CONFLICT_INTERVAL
        }
        if other.address in claims.reported or len(claims.reported) >= _CONFLICT_ADDRESSES:
            claims.suppressed += 1
            return ()
        repeated = claims.suppressed
        claims.suppressed = 0
        claims.reported[other.address] = now
        return (NameConflicted(member=kept, other=other.address, repeated=repeated),)
