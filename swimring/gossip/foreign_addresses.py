"""Growing pauses for the addresses of dead members that another cluster has taken over, as happens with pods.

Each attempt there counts as a stranger's in that cluster. But no address is given up, since a member may return to it.
An address that is silent, or at which nothing listens, has no pause: a partition has to heal quickly.
"""

from collections.abc import Collection
from typing import Final, NamedTuple

from swimring.identity import Address

LONGEST_PAUSE: Final = 600.0
"""Seconds between two attempts of the whole cluster, on average."""


class _Rejections(NamedTuple):
    since: float
    paused_until: float


class ForeignAddresses:
    """The addresses at which a process has rejected the last attempts of this node."""

    def __init__(self) -> None:
        self._rejections: dict[Address, _Rejections] = {}

    def is_paused(self, address: Address, *, now: float) -> bool:
        """Return whether ``address`` has to be left alone for the moment."""
        return address in self._rejections and now < self._rejections[address].paused_until

    def note_rejection(self, address: Address, *, members: float, now: float) -> None:
        """Pause for as long as the rejections have lasted, times the ``members`` that share the attempts.

        So the first one causes no pause. It may come from a member that is just ending, and restarts at once.
        """
        since = self._rejections[address].since if address in self._rejections else now
        self._rejections[address] = _Rejections(since, now + min(now - since, LONGEST_PAUSE) * members)

    def forget(self, address: Address) -> None:
        """End the pauses of ``address``."""
        self._rejections.pop(address, None)

    def keep_only(self, addresses: Collection[Address]) -> None:
        """Forget all others. That bounds the table."""
        for address in self._rejections.keys() - addresses:
            del self._rejections[address]
