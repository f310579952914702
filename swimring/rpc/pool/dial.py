"""The dials of a pool: from the wish to call a member to a running connection, or to a pause before the next dial.

Invariant: a name has at most one dial in flight, and each dial is *settled* once, which wakes its callers. It is
settled when it fails, when the pool gives it up, or when the peer is connected by whichever side.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import trio

from swimring._internal.clean_tasks import start_clean
from swimring._internal.error_codes import ErrorCode
from swimring.certificates import Certificates
from swimring.certificates.settings import are_credentials_refused
from swimring.identity import Address
from swimring.mux import Limits, RefusalCode
from swimring.net import Network, dial_tls
from swimring.policies import DialBackoff
from swimring.rpc.connections.connection import Connection
from swimring.swim import Member
lazy from swimring.certificates.derived_certificates import DerivedCertificates

from .credentials import Credentials
from .dial_queue import DialQueue

_BLOCKED_AFTER: Final = 10.0
"""Seconds of failed dials after which a member is logged. One that has crashed is suspect by then, and is not."""
_BLOCKED_AGAIN_AFTER: Final = 60.0


_log = logging.getLogger("swimring.rpc")


@dataclass(slots=True, kw_only=True)
class Dial:
    """One attempt to connect, shared by all calls to that peer."""

    address: Address
    generation: int
    admitted: trio.Event
    """Set when the `DialQueue` lets it begin, or when it is settled before that."""
    settled: trio.Event
    """Set when it has failed, or when the peer is connected by whichever side."""
    connecting: trio.CancelScope
    connection: Connection | None = None
    error: str = ""
    error_code: ErrorCode | None = None
    is_refused: bool = False
    """Whether one side has refused the credentials of the other."""
    has_socket: bool = False
    """Whether the kernel of the peer has accepted it."""
    is_unanswered: bool = False
    """Whether it has failed without an answer of the peer's process."""
    _opening: trio.CancelScope | None = None

    async def open_socket(self, network: Network) -> trio.abc.Stream:
        """Connect to the address, anew after each `restart`; raises as `Network.connect`."""
        while True:
            with trio.CancelScope() as self._opening:
                stream = await network.connect(self.address)
                self.has_socket = True
                return stream

    def restart(self) -> None:
        """Connect anew unless the peer's kernel has answered. The time limit stays."""
        if self._opening is not None:
            self._opening.cancel()

    @property
    def may_be_blocked(self) -> bool:
        """Whether a broken link would explain its state. A refused hello would be refused through a relay, too."""
        return self.is_unanswered or not self.settled.is_set()


@dataclass(kw_only=True, eq=False)
class Dialler:
    """Makes the dials of one pool, and runs each connection that results until it ends."""

    network: Network
    limits: Limits
    nursery: trio.Nursery
    credentials: Credentials
    queue: DialQueue
    backoff: DialBackoff
    make_connection: Callable[[trio.abc.Stream, str], Connection]
    current: Callable[[str, int], Connection | None]
    member: Callable[[str], Member | None]
    is_suspect: Callable[[str], bool]
    on_failure: Callable[[str], None]
    on_blocked: Callable[[str], None]
    """Gets the name of a member that answers probes, each time that a dial to it fails."""

    def __post_init__(self) -> None:
        self.in_flight: dict[str, Dial] = {}
        self.count = 0
        """The number of dials and dialled connections."""
        self._blocked_at: dict[str, tuple[int, float]] = {}  # by member: its generation, and when to log it

    def start(self, name: str, address: Address, generation: int) -> Dial:
        """Begin a dial to a name that has none in flight."""
        self.count += 1
        dial = self.in_flight[name] = Dial(
            address=address,
            generation=generation,
            admitted=self.queue.enter(name),
            settled=trio.Event(),
            connecting=trio.CancelScope(),
        )
        start_clean(self.nursery, self._dial, name, dial, name=f"swimring dial of {name}")
        return dial

    def note_connected(self, name: str) -> None:
        """Forget the failures of ``name``, and settle its dial."""
        self.backoff.reached(name)
        self._blocked_at.pop(name, None)
        self.settle(name)

    def give_up(self, name: str, dial: Dial, error: str) -> None:
        """End a dial that has not failed, so that no pause follows and no peer is suspected."""
        dial.error = error
        self.settle(name)
        if dial.connection is not None:
            dial.connection.close(error)

    def settle(self, name: str) -> None:
        """End the dial to ``name``, if there is one, and wake the callers that wait for it."""
        dial = self.in_flight.pop(name, None)
        if dial is not None:
            self.queue.leave(name)
            dial.connecting.cancel()  # the other connection is enough
            dial.admitted.set()
            dial.settled.set()

    async def _dial(self, name: str, dial: Dial) -> None:
        try:
            await self._hold_dialled(name, dial, self.credentials.tls_for(name, dial.address))
        finally:
            self.count -= 1

    async def _hold_dialled(self, name: str, dial: Dial, tls: Certificates | DerivedCertificates | None) -> None:
        """Dial, and run the connection until it ends. If the dial is not settled by then, it has failed."""
        stream: trio.abc.Stream | None = None
        text = "no answer in time"
        try:
            with dial.connecting:
                if not dial.admitted.is_set():
                    await dial.admitted.wait()
                dial.connecting.deadline = trio.current_time() + self.limits.dial_within
                plain = await dial.open_socket(self.network)
                self.queue.begin_handshake(name)
                dial.connecting.deadline += self.limits.hello_within  # the kernel has answered; TLS needs the process
                stream = plain if tls is None else await dial_tls(plain, tls, dial.address.host)
        except OSError as error:
            text = str(error) or type(error).__name__
            dial.is_refused = are_credentials_refused(error)
        if stream is None:
            if self.in_flight.get(name) is dial:  # else the peer has dialled this node meanwhile
                self._dial_failed(name, dial, f"cannot connect to {name} at {dial.address}: {text}")
            return
        connection = dial.connection = self.make_connection(stream, name)
        await connection.run()
        # The connection has ended. If its dial was settled meanwhile, there is no failure to report.
        if self.in_flight.get(name) is not dial:
            return
        can_upgrade = tls is None and self.credentials.derived is not None and not dial.connecting.cancel_called
        if can_upgrade and connection.refusal == RefusalCode.PLAIN:
            # The peer demands TLS, although its member record does not announce that. The record is from before a
            # restart, or had no space for the announcement. So dial again with TLS.
            dial.connecting = trio.CancelScope()
            dial.connection = None
            await self._hold_dialled(name, dial, self.credentials.derived)
        else:
            dial.is_refused = connection.is_refused_by_tls or connection.refusal == RefusalCode.SECRET
            self._dial_failed(name, dial, f"{name} at {dial.address}: {connection.reason}", connection.error_code)

    def _dial_failed(self, name: str, dial: Dial, error: str, code: ErrorCode | None = None) -> None:
        if self.current(name, dial.generation) is not None:  # a tunnel serves, and this dial only tried the direct way
            self.settle(name)
            return
        is_hello_refused = dial.connection is not None and dial.connection.refusal is not None
        dial.is_unanswered = not (dial.is_refused or is_hello_refused)
        # A refusal at the address of a suspect does not count: it may have ended, and a node of another cluster may
        # have that address now.
        is_refused = dial.is_refused and not self.is_suspect(name)
        now = trio.current_time()
        dial.error = error
        dial.error_code = self.backoff.failed(name, dial.address, error, now=now, code=code, is_refused=is_refused)
        self.settle(name)
        self.on_failure(name)
        self._warn_if_blocked(name, error)

    def _warn_if_blocked(self, name: str, error: str) -> None:
        """Log a member that answers probes and takes no connection. It keeps its keys, so their calls fail."""
        member = self.member(name)
        now = trio.current_time()
        generation, log_at = self._blocked_at.pop(name, (None, now))
        if member is None or not member.status.active or self.is_suspect(name):
            return
        self.on_blocked(name)
        if generation != member.generation:  # the first failure of this life
            log_at = now + _BLOCKED_AFTER
        if now >= log_at:
            text = "%s is alive but takes no connection, so calls to it fail (%s). Does a firewall pass only UDP?"
            _log.warning(text, name, error, extra={"event": "connection.blocked", "peer": name})
            log_at = now + _BLOCKED_AGAIN_AFTER
        self._blocked_at[name] = member.generation, log_at
        if len(self._blocked_at) > self.limits.dials:
            del self._blocked_at[next(iter(self._blocked_at))]
