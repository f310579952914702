"""The state of one dial. The pool changes it, and `Detours` reads it to see whether a relay would help."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio

if TYPE_CHECKING:
    from swimring._internal.error_codes import ErrorCode
    from swimring.identity import Address
    from swimring.net import Network

    from .connection import Connection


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
