"""What the peers of a pool have to prove, and what becomes of their connections when that changes.

A *key* here is one of the cluster's secrets, which a peer proves in the handshake. *Derived* certificates are computed
from it, for TLS without files. A *guest* lacks the secret, and is admitted by its certificate and the access file.

Invariant: no connection outlives the key or the authority that has admitted it by more than `_CALLS_IN_FLIGHT`.
"""

import logging
import ssl
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Final

import trio

from swimring._internal.value_class import value_class
from swimring.access import PeerRights
from swimring.certificates import Certificates
from swimring.identity import Address, NodeId
from swimring.mux import GoAwayCode, HelloRefused, RefusalCode, Secret
from swimring.net import TlsStream
from swimring.rpc.connections.connection import Connection
from swimring.swim import Member
lazy from swimring.certificates.derived_certificates import DerivedCertificates

_CALLS_ON_THE_WAY: Final = 1.0
"""Seconds for which a connection still accepts calls after its secret or certificate was revoked."""
_CALLS_IN_FLIGHT: Final = 10.0
"""Seconds after that revocation at which the connection is closed."""
_MAX_PLAIN_PEERS: Final = 4096
"""Names of unencrypted peers that are remembered, so that each is logged only once."""
_MAX_ACCEPTED: Final = 16_384
"""Entries in the table of `Credentials.has_accepted` from which on those of former members are dropped."""

_log = logging.getLogger("swimring.rpc")


@value_class
class Terms:
    """The credentials of one connection."""

    secret: Secret | None
    rights: PeerRights | None
    tls_context: ssl.SSLContext | None
    could_derive_tls: bool

    def check_guest(self, connection: Connection) -> None:
        """Raise `HelloRefused` if the peer has come without the secret, and the access file does not admit it."""
        is_guest = self.secret is not None and self.secret.admits_guests and connection.session.key_id is None
        if is_guest and self.rights is not None and (why := self.rights.admit_as_guest()):
            raise HelloRefused(RefusalCode.SECRET, f"{connection.peer} needs the secret (--secret-file): {why}")


class Credentials:
    """The secret, the certificates and the access file of one pool."""

    def __init__(
        self,
        connections: Callable[[], Collection[Connection]],
        nursery: trio.Nursery,
        *,
        member: Callable[[str], Member | None],
        secret: Callable[[], Secret | None],
        derived: DerivedCertificates | None,
        certificates: Certificates | None,
    ) -> None:
        """With ``derived``, TCP has TLS if the peer can derive it too; with ``certificates`` that dial, always."""
        self.derived: Final = derived
        self.access: Final = None if certificates is None else certificates.access
        self._connections = connections
        self._nursery = nursery
        self._member = member
        self._secret = secret
        self._certificates = certificates
        self._tls_contexts: dict[Connection, ssl.SSLContext] = {}  # until the connection is replaced, or ends
        self._accepted: dict[str, int] = {}  # see `has_accepted`: by name, the latest generation
        self._plain_peers: dict[str, None] = {}  # named in the log already, the oldest first
        if certificates is not None:
            certificates._observers.append(self._follow_files)  # noqa: SLF001 - for pools, and not for programs
        if self.access is not None:
            self.access.observers.append(self._follow_rules)

    def tls_for(self, name: str, address: Address) -> Certificates | DerivedCertificates | None:
        """Return the certificates with which that peer is dialled; None for plain text."""
        is_local = address.path is not None
        if self._certificates is not None and self._certificates.dials and not is_local:
            return self._certificates
        member = self._member(name)
        is_announced = member is not None and member.metadata.serving_state.encrypts
        if self.derived is not None and (is_announced or self.derived.required):
            return self.derived
        return None

    def terms_for(self, stream: trio.abc.Stream, *, dialled: bool, local: bool) -> Terms:
        """Return the secret that the peer behind ``stream`` has to prove, and its rights."""
        secret = self._secret()
        derived = None if local else self.derived
        tls = stream.ssl_object if isinstance(stream, TlsStream) else None
        if secret is not None and derived is not None:
            secret = derived.bind(secret, tls)
        rights = None
        if self.access is not None:
            # Only the user of this process reaches its Unix socket, and that user can read its key.
            rights = PeerRights(self.access, tls.getpeercert(binary_form=True) if tls else None, is_local=local)
            # A peer that has dialled this node with a certificate may do without the secret, as a guest.
            if secret is not None and secret.required and tls is not None and not dialled:
                secret = replace(secret, admits_guests=True)
        context = None if tls is None else tls.context
        return Terms(secret=secret, rights=rights, tls_context=context, could_derive_tls=derived is not None)

    def watch(self, connection: Connection, terms: Terms) -> None:
        """Apply all changes of the files to an adopted connection, until `forget`."""
        self._record_if_accepted(connection)
        if terms.tls_context is not None:
            self._tls_contexts[connection] = terms.tls_context
            self._replace_if_outdated(connection)  # the files may have changed during the handshake
        elif terms.could_derive_tls:
            self._warn_of_plain_text(connection)

    def forget(self, connection: Connection) -> None:
        """Stop watching a connection."""
        self._tls_contexts.pop(connection, None)

    def revoke_keys(self, installed: Collection[bytes]) -> None:
        """End the connections whose key is not ``installed``.

        They take no more calls, and those in flight have 10 s. A peer that has another key dials anew, so that a
        planned rotation fails no call.
        """
        for connection in self._connections():
            key = connection.session.key_id
            if key is not None and key not in installed:
                self._nursery.start_soon(_end_soon, connection, f"the key {key.hex()} was removed")

    def has_accepted(self, member: NodeId) -> bool:
        """Return whether ``member`` has ever had a connection to this node that may carry the states of keys."""
        return self._accepted.get(member.name, 0) >= member.generation

    def _follow_rules(self) -> None:
        """Apply a changed access file to the open connections."""
        for connection in self._connections():
            connection.close_if_revoked()
            self._record_if_accepted(connection)

    def _follow_files(self) -> None:
        """Apply changed certificate files to the open connections."""
        for connection in self._connections():
            self._replace_if_outdated(connection)

    def _replace_if_outdated(self, connection: Connection) -> None:
        """End a connection as `revoke_keys` does, if it was made with an earlier id or a removed authority."""
        if self._certificates is None:
            return
        if reason := self._certificates._why_outdated(self._tls_contexts.get(connection)):  # noqa: SLF001 - for pools
            self.forget(connection)
            self._nursery.start_soon(_end_soon, connection, reason)

    def _record_if_accepted(self, connection: Connection) -> None:
        peer = connection.peer
        if peer is None or self.has_accepted(peer):  # that includes clients, whose generation is 0
            return
        if connection.rights is None or connection.rights.may_get_copies:
            if len(self._accepted) >= _MAX_ACCEPTED:
                self._accepted = {name: latest for name, latest in self._accepted.items() if self._member(name)}
            self._accepted[peer.name] = peer.generation

    def _warn_of_plain_text(self, connection: Connection) -> None:
        name = connection.peer_name
        if name in self._plain_peers:
            return
        self._plain_peers[name] = None
        if len(self._plain_peers) > _MAX_PLAIN_PEERS:  # each client has a new name
            del self._plain_peers[next(iter(self._plain_peers))]
        _log.warning(
            "calls between %s and %s are not encrypted: that peer lacks the secret or the extra "
            "'seal', or has --encrypt off",
            connection.session.hello.node.name,
            name,
            extra={"event": "connection.unencrypted", "peer": name},
        )


async def _end_soon(connection: Connection, reason: str) -> None:
    """Take no more calls, and end the connection when the calls in flight are over, or after 10 s."""
    connection.go_away(GoAwayCode.DUPLICATE, reason)
    with trio.move_on_after(_CALLS_ON_THE_WAY):  # sent before the peer could know
        await connection.ended.wait()
    connection.session.refuse_calls()
    with trio.move_on_after(_CALLS_IN_FLIGHT - _CALLS_ON_THE_WAY):
        await connection.ended.wait()
    connection.close(reason)
