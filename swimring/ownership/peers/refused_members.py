"""Decides what a key's owner does about a member that is alive, but that an access file or a certificate shuts out.

To open a key, its owner asks other members for their copies of the state. It waits for a silent member, because gossip
soon declares that one dead. But a refused member answers its probes, so the wait would never end. And to pass over each
such member would lose data:

    a node joins with a wrong access file, by which only its own identity runs the service
    it refuses all members, and passes over them   ->   each stored key reads as new

Invariant: a member is passed over only if it cannot have a copy. A call that needs any other refused member fails.
"""

import math
from collections.abc import Callable

from swimring._internal.error_codes import ErrorCode, is_lasting_refusal, with_code
from swimring.access import is_access_refusal
from swimring.errors import CallError, StateUnavailable
from swimring.identity import NodeId
from swimring.rpc import NodeRouter
lazy from swimring.gossip import Gossiper


def is_refusal(error: CallError) -> bool:
    """Return whether a request has failed because this node refuses the member, or the member this node."""
    return is_lasting_refusal(error) or is_access_refusal(error)


class RefusedMembers:
    """Decides whether a refused member may have copies."""

    def __init__(self, membership: Gossiper, router: Callable[[], NodeRouter | None]) -> None:
        self._membership = membership
        self._router = router
        self._serving_since_ms = math.inf
        self._earlier: frozenset[NodeId] = frozenset()

    def begin_serving(self, *, wall_ms: int) -> None:
        """Record that this node begins to serve keys. Any member that runs already may have copies of them."""
        self._serving_since_ms = wall_ms
        self._earlier = frozenset(member.id for member in self._membership.members)

    def failure_for(self, name: str, refusal: CallError) -> StateUnavailable | None:
        """Return the error of the calls that need the refused member ``name``; None if it is passed over."""
        # If the member has refused the request, this node has accepted the member, or would have sent nothing.
        if not is_access_refusal(refusal) and self._has_no_copies(name):
            return None
        text = (
            f"{name} may have copies of this state, and cannot be asked. Correct the access files or certificates, "
            f"or run `swimring evict {name}` if that member is the wrong one. The cause: {refusal.reason}"
        )
        return with_code(ErrorCode.LASTING_REFUSAL, StateUnavailable(text, owner=self._membership.me.name))

    def _has_no_copies(self, name: str) -> bool:
        """Return whether that member has joined after this node began to serve, and has never been given a copy."""
        member = self._membership.member(name)
        router = self._router()
        if member is None or router is None or router.has_accepted(member.id):
            return False
        # A generation is the time at which a process has started. A node that has started alone finds old members late.
        if member.id in self._earlier or member.generation < self._serving_since_ms:
            return False
        # This node has never accepted the member, but nodes with another access file may have given it copies. Its flag
        # `stateful` shows whether it has any, but not of which service. They are taken for harmless only if it shares a
        # service with this node and also offers one that another team runs, to which the copies may belong.
        offered = set(member.metadata.services)
        shares_a_service = not offered.isdisjoint(self._membership.me.metadata.services)
        is_of_other_team = shares_a_service and any(map(router.is_run_by_others, offered))
        return is_of_other_team or not member.metadata.serving_state.stateful
