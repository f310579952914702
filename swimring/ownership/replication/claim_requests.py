"""Sends the requests of claims, and repeats each until its peer has replied or is gone.

To claim a key, its new owner sends a fence to each node that may hold a copy of the state. That node closes the key,
promises to refuse lower fences, and returns its copy if that is newer.

A change of the ring moves many keys at once, so the claims of many keys share one message to each peer. The peer has
one of three answers for each key:

    a `ClaimReply`   counts for the claim
    `REFUSED`        by the peer's ring, another node owns the key. The two exchange their gossip records, and retry
    `ASK_ALONE`      the peer needs time or space for this key, which would hold up the others. It gets its own call

A peer that is gone counts as holding nothing. A peer that an access file or a certificate shuts out is not asked again,
and fails the claim if it may have a copy.
"""

import contextlib
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any, Final

import trio

from swimring._internal.commands import max_items
from swimring._internal.value_class import value_class
from swimring.errors import (
    CallError,
    HandlerFailed,
    InvalidRequest,
    NoSuchHandler,
    RemoteProtocolError,
    StateUnavailable,
)
from swimring.ownership.leases.context import Context
from swimring.ownership.peers.batcher import PeerBatcher
from swimring.ownership.peers.client import FIRST_PAUSE, MAX_PAUSE
from swimring.ownership.peers.refused_members import is_refusal
from swimring.state import MAX_FENCE, StateCopy, StateKey, read_copy

MAX_OTHERS: Final = 16
"""Further nodes that one reply may name."""
REFUSED: Final = 0
"""The answer for a key that another node owns by the ring of the peer."""
ASK_ALONE: Final = 1
"""The answer for a key that needs its own request, because the answer takes time or space."""
_CLAIM_OVERHEAD: Final = 192
"""The bytes to allow for one claim in a message, beside its key."""


@value_class
class ClaimReply:
    """The answer of one node about one key."""

    seen: int
    """The greatest fence number that it had seen before this claim."""
    copy: StateCopy | None
    """Its copy, if that is newer than the claimer's."""
    others: list[str]
    """Further nodes that may hold the key."""


@dataclass(eq=False, slots=True, kw_only=True)
class _ClaimRequest:
    """One request about one key to several nodes."""

    state_key: StateKey
    number: int
    """The number of the new fence; or `CLOSE`, which only asks the peer to close the key."""
    have: list[Any] | None
    """The version of the claimer's copy, in wire form."""
    unanswered: int
    """Number of nodes that have not answered."""
    on_grace: Callable[[], None] | None
    """Is called if a node reports that a transaction of the key may outlast the budget."""
    replies: list[ClaimReply] = field(default_factory=list)
    done: trio.Event = field(default_factory=trio.Event)
    is_abandoned: bool = False
    separate_calls: set[trio.CancelScope] = field(default_factory=set)
    """The scope of each separate call for this key."""
    pause: float = FIRST_PAUSE
    """Seconds before the next repetition."""
    failure: StateUnavailable | None = None
    """Set if a peer that is shut out may have the newest copy."""

    def abandon(self) -> None:
        """Stop asking: no task waits for the replies."""
        self.is_abandoned = True
        for scope in self.separate_calls:
            scope.cancel()

    def add_reply(self, answer: Any, *, now: float = 0.0) -> None:
        """Count the answer of one node: None if it is gone. A malformed answer counts as holding nothing.

        ``now`` is the time by the boot clock, which also runs while the machine sleeps.
        """
        with contextlib.suppress(RemoteProtocolError):
            self.replies.append(_read_reply(answer, now=now))
        self.unanswered -= 1
        if not self.unanswered:
            self.done.set()


class ClaimRequests:
    """The claim requests of one node.

    Their number is bounded by the number of keys being claimed, which the limits on waiting calls bound.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._other_owners: dict[str, set[str]] = {}
        """By peer, the members that it has named with `REFUSED`. The next message has this node's records of them."""
        self._batcher: PeerBatcher[_ClaimRequest] = PeerBatcher(
            self._send, cost=_cost, max_items=max_items("claims"), nursery=context.nursery
        )

    async def ask(
        self,
        names: Collection[str],
        state_key: StateKey,
        number: int,
        have: StateCopy | None,
        on_grace: Callable[[], None] | None = None,
    ) -> list[ClaimReply]:
        """Claim ``state_key`` from all of ``names``; return the answers of those that are not gone.

        Raises:
            StateUnavailable: one of them is shut out, and may have a copy.
        """
        version = None if have is None else have.versions_to_wire()
        request = _ClaimRequest(
            state_key=state_key, number=number, have=version, unanswered=len(names), on_grace=on_grace
        )
        for name in names:
            self._batcher.put(name, request)
        try:
            await request.done.wait()
        finally:
            request.abandon()
        if request.failure is not None:
            raise request.failure
        return request.replies

    async def _send(self, name: str, requests: list[_ClaimRequest]) -> None:
        active = [request for request in requests if not request.is_abandoned]
        if not active:
            await trio.lowlevel.checkpoint()
        elif not self._context.peers.is_member(name):
            await trio.lowlevel.checkpoint()
            for request in active:
                request.add_reply(None)
        else:
            await self._send_batch(name, active)

    async def _send_batch(self, name: str, requests: list[_ClaimRequest]) -> None:
        claims = [[*request.state_key, request.number, request.have] for request in requests]
        records = self._context.peers.records({self._context.me, *self._other_owners.get(name, ())}, to=name)
        try:
            message = await self._context.peers.request(name, "claims", {"claims": claims, "records": records})
        except NoSuchHandler:
            message = None  # a node without state
        except CallError as error:
            if is_refusal(error):
                message = None  # the peer does not accept this node
                for request in requests:
                    request.failure = request.failure or self._context.peers.refused.failure_for(name, error)
            elif isinstance(error, (InvalidRequest, HandlerFailed)):
                message = [[ASK_ALONE] * len(requests), []]  # one claim fails, and must not block the others
            else:  # the peer may not have got the message
                self._context.nursery.start_soon(self._retry, name, requests)
                return
        match message:
            case [_answers, _records, list(graces), *_]:
                for position, request in enumerate(requests):
                    if position in graces and request.on_grace is not None:
                        request.on_grace()
        refused = []
        for request, answer in zip(requests, self._unpack(name, message, len(requests)), strict=True):
            if answer == REFUSED:
                refused.append(request)
            elif answer == ASK_ALONE:
                self._context.nursery.start_soon(self._ask_alone, name, request)
            else:
                request.add_reply(answer, now=self._context.boot_time())
        if refused:
            self._context.nursery.start_soon(self._retry, name, refused)

    def _unpack(self, name: str, message: Any, count: int) -> list[Any]:
        """Return one answer for each of ``count`` claims, and merge the gossip records that come with `REFUSED`.

        ``message`` is the peer's reply, ``[answers, records]``, or None in place of one.
        """
        match message:
            case [list(answers), list(records), *_] if len(answers) == count:
                named = self._context.peers.merge_records(records) if records else set()
                if REFUSED in answers:
                    self._other_owners.setdefault(name, set()).update(named)
                else:
                    self._other_owners.pop(name, None)
                return answers
        return [None] * count  # as from a peer that holds nothing

    async def _retry(self, name: str, requests: list[_ClaimRequest]) -> None:
        """Queue the requests again after a pause or a change of the rings."""
        await self._context.peers.wait_retry(min(request.pause for request in requests))
        for request in requests:
            request.pause = min(2 * request.pause, MAX_PAUSE)
            self._batcher.put(name, request)

    async def _ask_alone(self, name: str, request: _ClaimRequest) -> None:
        """Send a separate call, which may take as long as the hand-off budget of the key."""
        service, key = request.state_key
        fields = {"service": service, "subject": key, "number": request.number, "have": request.have}
        with trio.CancelScope() as scope:
            request.separate_calls.add(scope)
            if not request.is_abandoned:
                answer = None
                try:
                    answer = await self._context.peers.request_until_gone(name, "claim", fields)
                except NoSuchHandler:
                    pass  # a node without state
                except StateUnavailable as failure:
                    request.failure = failure
                match answer:
                    case [_seen, _copy, _others, list(records), *_]:
                        self._context.peers.merge_records(records)
                request.add_reply(answer, now=self._context.boot_time())
        request.separate_calls.discard(scope)


def _cost(request: _ClaimRequest) -> int:
    return len(request.state_key[1]) + _CLAIM_OVERHEAD


def _read_reply(answer: Any, *, now: float) -> ClaimReply:
    match answer:
        case [int(seen), copy, list(others), *_] if 0 <= seen <= MAX_FENCE:
            names = [name for name in others if isinstance(name, str)][:MAX_OTHERS]
            return ClaimReply(seen=seen, copy=None if copy is None else read_copy(copy, now=now), others=names)
    raise RemoteProtocolError("malformed answer to a claim")
