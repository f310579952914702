"""Answers a node that has paused or was cut off, and that asks whether its open keys were opened elsewhere meanwhile.

Each key is asked about with the fence of the asking node, a number that rises with each opening (claim) of the key.

Each request also has ``records``: the gossip record of the asking node. Merging it makes that node a live member here
again, before the answer leaves. So if this member opens one of the keys later, it has to ask that node first, and the
answer cannot be outdated by the time it arrives.

The answers come from the ``store``, which has the copies on this node. Its `promised` is the greatest fence that this
node has seen of a key, in a copy or in a claim that it has answered. As in Paxos, it has promised to refuse lower ones.
"""

from typing import Any

import trio

from swimring.ownership.leases.context import Context
from swimring.ownership.peers.client import MAX_RECORDS
from swimring.service import Request
from swimring.state import Version

from .messages import KeyQuestion, Presence, fence_to_wire, write_to_wire


class MemberAnswers:
    """The handlers of the three commands of a recovery."""

    def __init__(self, context: Context) -> None:
        self._context = context

    async def presence(self, request: Request, seconds: float, records: list[Any], after: str = "") -> list[Any]:
        """Answer for how long the rings here have had the caller, and which members joined meanwhile.

        The last item is the name ``after`` which further members follow, or null.
        """
        history = self._context.history
        now = trio.current_time()
        present_for = history.present_for(request.peer, now=now)  # before its record brings it back
        self._context.peers.merge_records(records)

        newcomers = sorted(name for name in history.newcomers(now=now, within=seconds) if name > after)
        named = newcomers[:MAX_RECORDS]
        continues_after = None
        if len(named) < len(newcomers):
            continues_after = named[-1]
        return list(Presence(float(present_for), self._context.peers.records(named), continues_after))

    async def superseded(self, request: Request, keys: list[Any], records: list[Any]) -> list[bool]:
        """Answer which of these keys this node may have opened, or has seen a later fence of."""
        questions = [KeyQuestion.from_wire(key) for key in keys]
        self._context.peers.merge_records(records)
        return [self._may_have_opened(question) for question in questions]

    def _may_have_opened(self, question: KeyQuestion) -> bool:
        # A lease that is still claiming has no fence yet, and may have passed over the caller while it counted as dead.
        if question.state_key in self._context.leases:
            return True
        latest_fence = self._context.store.promised(question.state_key)
        return latest_fence > question.fence

    async def fences(
        self, request: Request, keys: list[Any], records: list[Any] | None = None
    ) -> list[list[Any] | None]:
        """Answer for each key with a later fence, or else with a write that the caller has missed, or else with null.

        From then on the rings here have the caller, so that no claim passes it over.
        """
        self._context.peers.merge_records(records or [])
        return [self._answer_fence(KeyQuestion.from_wire(key)) for key in keys]

    def _answer_fence(self, question: KeyQuestion) -> list[Any] | None:
        latest_fence = self._context.store.promised(question.state_key)
        if latest_fence > question.fence:
            return fence_to_wire(latest_fence)  # a takeover
        missed_write = self._find_missed_write(question)
        if missed_write is None:
            return None
        return write_to_wire(missed_write)

    def _find_missed_write(self, question: KeyQuestion) -> Version | None:
        """Return the last write in the copy on this node, if the caller has opened the key without it.

        That happens in a partition: this side writes under fence 7, and the caller only reads under fence 8.
        """
        if question.last_write is None:
            return None
        store = self._context.store
        copy = store.get(question.state_key)
        if copy is None or store.has_ended(copy, now=self._context.boot_time()):  # expired, so nothing is missed
            return None
        # Compare last writes, not `copy.fence`. Merely reading a key raises the fence of its copy, and the caller would
        # then close the key, and lose its changes since the last checkpoint, although it has missed nothing.
        writer_fence, _sequence = copy.last_write
        if writer_fence >= question.fence:
            return None  # the caller has made this write itself, since it sent the question
        if copy.last_write > question.last_write:
            return copy.last_write
        return None
