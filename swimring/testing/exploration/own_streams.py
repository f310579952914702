"""The streams and channels that an explored test opens itself.

A fault of the serving node breaks such a stream. The error is right, but it ends a plain test, and a stream cannot be
repeated behind the test's back. So an extra trial does what a client would do next: it opens the call again.

    test      open ... item ... ConnectionLost
    trial                                      ... the program recovers ... open ... an item, or the end

This finds a handler that does not clean up after a broken stream. If it has not released a semaphore, the second call
gets no item. If its state still says that the client is connected, the second call may be refused.
"""

import math
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from swimring.errors import ConnectionLost, StreamReset
from swimring.mux import ITEMS
lazy from swimring.calls import OutgoingCall
lazy from swimring.rpc.routing.call_router import NodeRouter


@dataclass(slots=True, kw_only=True)
class OwnStream:
    """One call that the test holds open."""

    router: "(NodeRouter)"  # noqa: UP037 - or the class loads it
    call: "(OutgoingCall)"  # noqa: UP037 - or the class loads it
    """A copy that has not been sent."""
    opened: float
    closed: float = -math.inf
    has_raised: bool = False
    """Whether its block has ended with an error."""
    handle: Any = None
    """The open call, while its block runs."""

    @property
    def is_lost(self) -> bool:
        """Whether the call has failed, and the test is still in its block."""
        return self.handle is not None and self.handle.outcome not in {"open", "ok"}

    def cut(self) -> None:
        """Cancel the handler."""
        if self.handle is not None:
            self.handle.fail(ConnectionLost("a control run of the exploration has cut this stream"))

    @property
    def can_reopen(self) -> bool:
        """Whether none of its streams has a source, which the first call has used up."""
        return all(source is None for source in self.call.streams.values())

    async def reopen(self) -> None:
        """Make the call again, send nothing, and wait for the first data or the result."""
        async with self.router.open(self.call) as handle:
            with suppress(StreamReset):  # the result has the reason
                for name in self.call.streams:
                    await handle.streams[name].send_eof()
                for name in sorted(self.call.streams, key=lambda name: name != ITEMS):
                    if await handle.streams[name].receive():
                        return
            await handle.result()
