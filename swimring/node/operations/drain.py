"""The hand-off of a node's keys to their next owners, when it drains or leaves."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from typing import TYPE_CHECKING

import trio

from swimring.ownership import Progress
from swimring.swim import Phase

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from swimring.gossip import Gossiper
    from swimring.ownership import Ownership
    from swimring.service import Service

    from .serving_state import ServingStateWriter

_log = logging.getLogger("swimring.node")


class Drainer:
    """Hands off the keys of one node."""

    def __init__(
        self,
        gossiper: Gossiper,
        *,
        serving_state: ServingStateWriter,
        publish_ring: Callable[[], None],
        within: float,
        service: Callable[[str], Service | None],
    ) -> None:
        """Hand off for at most ``within`` seconds. ``service`` returns a service of this node by its name."""
        self._service = service
        self._gossiper = gossiper
        self._serving_state = serving_state
        self._publish_ring = publish_ring
        self._within = within
        self.progress = Progress()
        """The number of keys to hand off, and how many are left."""
        self.draining = False
        self.ownership: Ownership | None = None
        """The keys of this node; None until it has joined."""
        self._delays: dict[trio.Event, None] = {}
        """The ends of the blocks of `delay`."""

    @contextmanager
    def delay(self) -> Iterator[None]:
        """Let `close` wait for the end of the block: see `Node.delay_leaving`."""
        ended = trio.Event()
        self._delays[ended] = None
        try:
            yield
        finally:
            del self._delays[ended]
            ended.set()

    async def drain(self) -> None:
        """Take no more keys, and hand off those that are here. `Node.drain` has the full documentation."""
        self.draining = True
        open_rows = 0 if self.ownership is None else self.ownership.count_open_rows()
        await self._serving_state.change(phase=Phase.DRAINING)
        self._publish_ring()
        await trio.lowlevel.checkpoint()
        if self.ownership is not None:
            began = trio.current_time()
            with trio.move_on_after(self._within) as scope:
                await self.ownership.hand_over(self.progress, open_rows=open_rows)
            self._log_result(seconds=trio.current_time() - began, late=scope.cancelled_caught)

    async def close(self) -> None:
        """Hand off once and close the keys.

        A node that leaves after `drain` does not hand off again: keys that were not taken in time would get that time
        twice.
        """
        self.draining = True
        if self.ownership is not None and not self.ownership.is_closed:
            deadline = trio.current_time() + self._within
            if self.ownership.has_state or self._delays:
                await self.drain()
            await self._wait_for_delays(deadline)
            self.ownership.close()

    async def _wait_for_delays(self, deadline: float) -> None:
        with trio.move_on_at(deadline):
            while self._delays:
                await next(iter(self._delays)).wait()
        if self._delays:
            text = "%d tasks that delay leaving, such as steps, are cut off: raise hand_over_within from %g s"
            _log.warning(text, len(self._delays), self._within, extra={"event": "handoff.late"})

    def _loses_state(self) -> bool:
        """Return whether a state is left that its service cannot rebuild, as a cache or a presence can."""
        assert self.ownership is not None
        for copy in self.ownership.store:
            service = self._service(copy.state_key[0])
            owned = None if service is None else service.owned.find(copy.state_key[1])
            is_rebuilt = service is not None and owned is not None and (service._rebuilds_state or owned.limits.evict)  # noqa: SLF001
            if not (is_rebuilt or (copy.is_deleted and not copy.reminders)):
                return True
        return False

    def _log_result(self, *, seconds: float, late: bool) -> None:
        now = self.progress.now
        if late:
            text = "%d of %d keys with state were not handed over within %g s"
            _log.warning(text, now.left, now.total, self._within, extra={"event": "handoff.late"})
        elif now.left and not self._loses_state():
            keys = "1 key ends" if now.left == 1 else f"{now.left} keys end"
            _log.info("%s with this node; services rebuild such keys", keys, extra={"event": "handoff.done"})
        elif now.left:
            text = (
                "%d of %d keys with state were not handed over: no other node is known that takes them. "
                "State in memory is lost with its last node; own_keys(durable=True) keeps it"
            )
            _log.warning(text, now.left, now.total, extra={"event": "handoff.untaken"})
        else:
            keys = "1 key with state was" if now.total == 1 else f"{now.total} keys with state were"
            _log.info("%s handed over in %.1f s", keys, seconds, extra={"event": "handoff.done"})
