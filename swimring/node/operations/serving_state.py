"""Keeps this node's `ServingState` up to date: the part of its gossiped record that concerns it as an owner of keys.

An operator's cordon or drain changes its phase. Three tasks, the ``announce_`` methods, each wait for a change in
`Ownership` and publish it: that the node has state at all, that it is late in sending copies, and that it lacks memory.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

import trio

from swimring.errors import ConfigError, NodeClosed
from swimring.gossip import Gossiper
from swimring.ownership import Ownership
from swimring.swim import Metadata, Phase, ServingState

_log = logging.getLogger("swimring.node")


class ServingStateWriter:
    """Changes the serving state in this node's own record.

    Several tasks do so at once. So each change is applied to the record as it is at that moment.
    """

    def __init__(self, gossiper: Gossiper) -> None:
        """Write through ``gossiper``."""
        self._gossiper = gossiper

    @property
    def current(self) -> ServingState:
        """The announced state."""
        return self._gossiper.me.metadata.serving_state

    async def change(self, **changes: Any) -> None:
        """Set the fields ``changes``; the others stay.

        Raises:
            NodeClosed: this node has left.
        """
        if replace(self.current, **changes) == self.current:
            await trio.lowlevel.checkpoint()
            return
        await self._gossiper.update_metadata(
            lambda metadata: metadata.with_serving_state(replace(metadata.serving_state, **changes))
        )

    async def enter(self, phase: Phase, **changes: Any) -> bool:
        """Enter ``phase`` and set the fields ``changes``; return False if the node is in that phase already.

        Raises:
            ConfigError: this node drains, which is final.
            NodeClosed: this node has left.
        """

        def changed(metadata: Metadata) -> Metadata:
            if metadata.serving_state.phase == Phase.DRAINING:  # checked here, because it may begin during any await
                raise ConfigError("node", self._gossiper.me.name, "it drains, and will leave: start it again")
            return metadata.with_serving_state(replace(metadata.serving_state, phase=phase, **changes))

        if self.current.phase == phase:
            await trio.lowlevel.checkpoint()
            return False
        await self._gossiper.update_metadata(changed)
        return True

    async def announce_state(self, ownership: Ownership) -> None:
        """Wait until this node has state, and announce it: members that join take over their keys in steps then."""
        await ownership.stateful.wait()
        with suppress(NodeClosed), _warning_if_full("that it holds states"):
            await self.change(stateful=True)

    async def announce_overdue_transfers(self, ownership: Ownership) -> None:
        """Announce when copies for other members are overdue, and when they have been sent, until cancelled."""
        with suppress(NodeClosed), _warning_if_full("that its copies are overdue"):
            while True:
                overdue = not self.current.overdue  # the opposite of what is announced
                await ownership.wait_overdue(overdue=overdue)
                await self.change(overdue=overdue)

    async def announce_scarce_memory(self, ownership: Ownership) -> None:
        """Announce when there is no memory for new keys, and when there is again, until cancelled.

        Nothing is announced if the metadata has no space for it.
        """
        with suppress(NodeClosed, ConfigError):
            while True:
                scarce = not self.current.scarce
                await ownership.wait_scarce_memory(scarce=scarce)
                await self.change(scarce=scarce)


@contextmanager
def _warning_if_full(announcement: str) -> Iterator[None]:
    """Let the node go on if its tags leave no space for ``announcement``. Its end would lose all its states.

    Such tags are refused wherever the program gives the node state. But other members can also send it copies.
    """
    try:
        yield
    except ConfigError as error:
        text = "the metadata of this node is too full to announce %s, so states can be lost when keys move: %s"
        _log.warning(text, announcement, error, extra={"event": "node.no_level"})
