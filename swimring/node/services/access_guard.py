"""The check of incoming calls against the access file. It stands in front of the whole request pipeline.

Requests, casts and streams all pass the one `Serve` of their connection, so no kind of call can go around the guard,
and a command that no rule names is closed. A node without the file has no guard, and pays nothing for it.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from swimring.access import ALL, AccessRefused, PeerRights
from swimring.builtin import NAMESPACE
from swimring.service import UNDECLARED, InternalService
from swimring.swim import may_hold_states

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from swimring.access import Access
    from swimring.rpc import IncomingCall, Serve
    from swimring.service import Dispatcher
    from swimring.swim import Member


def refusal_to_evict(access: Access, identity: str, member: Member) -> str:
    """Decide whether ``identity`` may evict ``member``. The record of a dead member still names its services."""
    return access.refusal_to_evict(identity, member.name, partial(may_hold_states, member.metadata))


class AccessGuard:
    """Passes the calls that the access file allows on to ``serve``, with the identity of their caller."""

    def __init__(
        self, access: Access, serve: Serve, dispatcher: Callable[[], Dispatcher], member: Callable[[str], Member | None]
    ) -> None:
        """``dispatcher`` returns the handlers that ``serve`` has at the moment, and ``member`` a member's record."""
        self._access = access
        self._serve = serve
        self._dispatcher = dispatcher
        self._member = member
        self._myself = PeerRights(access, None, is_local=True)
        access.has_command = lambda ns, cmd: (ns, cmd) in dispatcher().commands

    def serve_peer(self, incoming: IncomingCall) -> Awaitable[object]:
        """Answer a call that came over a connection of the pool; raises `AccessRefused`."""
        peer = incoming.connection.rights
        assert peer is not None
        return self._pass(incoming, peer)

    def serve_own(self, incoming: IncomingCall) -> Awaitable[object]:
        """Answer a call of this node to itself; raises `AccessRefused`."""
        return self._pass(incoming, self._myself)

    def _pass(self, incoming: IncomingCall, peer: PeerRights) -> Awaitable[object]:
        access = self._access
        caller = peer.identity
        refusal = ""
        if incoming.ns == NAMESPACE:
            refusal = self._refusal_of_builtin(incoming, peer)
        elif not (caller == access.me or self._is_allowed(incoming, peer) or access.trusts(caller)):
            refusal = access.refuse(f"{peer} may not call {incoming.ns}/{incoming.cmd}")
        if incoming.forward and not refusal:
            if caller == access.me:
                # The call goes on as one of this node, so the owner would close their connection for a malformed body.
                _ = incoming.message
            else:  # the owner would see the identity of this node
                refusal = access.refuse(f"{access.me} forwards no calls of {peer}: connect without forward")
        if refusal:
            incoming.declare = _declare_refusal
            raise AccessRefused(refusal)
        incoming.caller = caller
        return self._serve(incoming)

    def _refusal_of_builtin(self, incoming: IncomingCall, peer: PeerRights) -> str:
        # These two orders reach other nodes by gossip. So their target decides, and not the node that takes them.
        if incoming.cmd in {"evict", "set for all"} and peer.identity:
            match incoming.cmd, incoming.message.get("name"):
                case "evict", str(name) if (member := self._member(name)) is not None:
                    return refusal_to_evict(self._access, peer.identity, member)
                case "set for all", str(name):
                    return self._access.refusal_to_set(peer.identity, name)
        return peer.refusal_of_builtin(incoming.cmd, lambda: incoming.message)

    def _is_allowed(self, incoming: IncomingCall, peer: PeerRights) -> bool:
        dispatcher = self._dispatcher()
        ns = incoming.ns
        cmd = incoming.cmd
        service = dispatcher.by_name.get(ns)
        if service is None:  # no handler can run, and the pipeline redirects the caller
            return peer.has_some_right(ns)
        if isinstance(service, InternalService):
            return False
        rights = service._rights_for(cmd)  # noqa: SLF001 - recipes override it, and programs do not
        if not (
            peer.has_any(ns, rights or (cmd, ALL))
            or (rights is None and peer.runs_a_service)
            or peer.has_any(ns, service._methods_sending(cmd))  # noqa: SLF001 - as above
        ):
            return False
        # {"cmd": "stock", "action": "wipe"} has an allowed command, and may reach the handler of {"action": "wipe"}.
        if ns in dispatcher.with_open_patterns and not peer.has_any(ns, (ALL,)):
            return not dispatcher.handles(incoming.message) or dispatcher.find(incoming.message).cmd is not None
        return True


def _declare_refusal(error: BaseException) -> tuple[str, bytes] | None:
    """Let the caller raise a `PermissionError`. The failure record has the name of the subclass beside it."""
    return UNDECLARED.describe(PermissionError(*error.args))
