"""Reports of states that give way to one which did not grow out of them.

A node that is cut off, or that starts alone, opens a key without the last write. What it writes has the later fence and
wins when the nodes meet again. Nothing can merge the two, but the loss must not be silent. A node with the losing state
notices it when the winner replaces that state, or the node with the winner when the loser is offered.
"""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING, Final

import trio

from swimring.state import lacks_write

if TYPE_CHECKING:
    from swimring.ownership.leases.context import Context
    from swimring.state import StateCopy, Version

MAX_LOGGED: Final = 1_000
"""Keys that the log names in one minute. All are counted."""
_MINUTE: Final = 60.0

_log = logging.getLogger("swimring.ownership")


class Overwrites:
    """Counts and logs the overwritten states that one node notices."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.count = 0
        self._minute_ends = -math.inf
        self._logged = 0
        context.store.observe(self._on_change)

    def _on_change(self, before: StateCopy | None, after: StateCopy | None) -> None:
        if before is None or after is None or before.last_write[0] == after.last_write[0]:
            return  # as at nearly every checkpoint
        # A key that was deleted or has ended begins anew, and nothing is lost by that.
        if not before.is_deleted and not self._context.store.has_ended(before, now=self._context.boot_time()):
            self.check(before.last_write, winner=after)

    def check(self, write: Version, *, winner: StateCopy) -> None:
        """Report the state with that last ``write``, unless ``winner`` grew out of it."""
        store = self._context.store
        # Members of the first release count the checkpoints of each lease from 1.
        if not lacks_write(winner, write) or not store.has_last_writes(winner.state_key[0]) or store.may_evict(winner):
            return
        self.count += 1
        if trio.current_time() >= self._minute_ends:
            self._minute_ends = trio.current_time() + _MINUTE
            self._logged = 0
        self._logged += 1
        if self._logged <= MAX_LOGGED:
            service, key = winner.state_key
            peer = winner.last_write[0].owner
            _log.warning(
                "%s:%r lost what %s had written: %s opened the key without it, and wrote later. "
                "own_keys(durable=True) prevents this",
                *(service, key.decode(errors="backslashreplace"), write[0].owner, peer),
                extra={"event": "key.overwritten", "peer": peer},
            )
