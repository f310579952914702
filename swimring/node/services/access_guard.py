"""Checks each incoming call against the access file, before anything else happens with it.

An *identity* is the name in a peer's certificate. The access file says which identity runs each service, which ones are
*operators*, and which *rights* the others have to a service. A right is a name: usually that of a command, or ``*``.
A call names its service as ``ns`` and its command as ``cmd``.

    the call                             passes if
    is one of swimring's own commands    the fixed rule of that command allows it: `_refusal_of_builtin`
    is for a service                     the caller has this node's identity, is an operator, or has a right to it
    asks to be forwarded to the owner    in addition, the caller has this node's identity

A decision is a text: the reason of the refusal, or "" for none. `Access.refuse` logs a reason and returns it, or
returns "" if the file says ``enforce = false``.

Requests, casts and streams all pass the one function, a `Serve`, that answers the calls of their connection. The guard
wraps that function, so no kind of call can go around it. A node without the file has no guard.
"""

# ruff: noqa: SLF001 - programs hold a `Service`, so its rules of access are private

from collections.abc import Awaitable, Callable
from functools import partial

from swimring.access import ALL, Access, AccessRefused, PeerRights
from swimring.builtin import NAMESPACE
from swimring.rpc import IncomingCall, Serve
from swimring.service import UNDECLARED, Dispatcher, InternalService, Service
from swimring.swim import Member, may_hold_states


def refusal_to_evict(access: Access, identity: str, member: Member) -> str:
    """Return why ``identity`` may not remove ``member`` from the cluster, by the services whose states it may hold."""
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
        # Metrics label a refused call only with names that exist, since a peer could invent any number of others.
        access.has_command = lambda ns, cmd: (ns, cmd) in dispatcher().commands

    def serve_peer(self, incoming: IncomingCall) -> Awaitable[object]:
        """Answer a call that came from another process; raises `AccessRefused`."""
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
            refusal = self._refusal_to_forward(incoming, peer)
        if refusal:
            incoming.declare = _declare_refusal
            raise AccessRefused(refusal)
        incoming.caller = caller
        return self._serve(incoming)

    def _refusal_to_forward(self, incoming: IncomingCall, peer: PeerRights) -> str:
        """The owner treats a forwarded call as coming from this node, so the caller would gain this node's rights."""
        if peer.identity != self._access.me:
            return self._access.refuse(f"{self._access.me} forwards no calls of {peer}: connect without forward")
        # This decodes the body, and raises if it is malformed. The owner would blame this node, and disconnect it.
        _ = incoming.message
        return ""

    def _refusal_of_builtin(self, incoming: IncomingCall, peer: PeerRights) -> str:
        # These two commands spread to all nodes. So the caller needs the right to the member or the setting that they
        # name, whichever node receives them. A peer that the file does not know has no identity, and no such right.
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
        service = dispatcher.by_name.get(ns)
        if service is None:  # no handler can run, and the caller only learns which node to ask
            return peer.has_some_right(ns)
        if isinstance(service, InternalService):  # a part of swimring, which no right opens
            return False
        if not _has_right(peer, service, incoming.cmd):
            return False
        # A handler's pattern need not name a command: {"cmd": "stock", "action": "wipe"} has an allowed command, and
        # may reach the handler of {"action": "wipe"}. Only the right `*` opens such a handler.
        needs_command = ns in dispatcher.with_open_patterns and not peer.has_any(ns, (ALL,))
        if needs_command and dispatcher.handles(incoming.message):
            return dispatcher.find(incoming.message).cmd is not None
        return True


def _has_right(peer: PeerRights, service: Service, cmd: str) -> bool:
    """Return whether one of three rules opens ``cmd`` to ``peer``."""
    # A command is opened by the right with its name, and by `*` unless the service has marked it as internal.
    if peer.has_any(service.name, service._rights_for(cmd)):
        return True
    # Some commands are sent by the nodes of other services, as when a workflow wakes its parent.
    if cmd in service._open_to_services and peer.runs_a_service:
        return True
    # A right can also name a method of a recipe, such as `hold` of `Locks`. It opens each command that this sends.
    return peer.has_any(service.name, service._methods_sending(cmd))


def _declare_refusal(error: BaseException) -> tuple[str, bytes] | None:
    """Encode a refusal for the answer so that the caller raises `PermissionError`, which every client knows."""
    return UNDECLARED.describe(PermissionError(*error.args))
