"""Decides when a connection may close without a loss, as a duplicate or because its node drains.

A node cannot simply close the socket after its last write, for two reasons. Closing can drop bytes that still wait in
the kernel. And a client may have sent another call before it has read the node's GOAWAY. So the node waits until the
connection is idle, and sends a ping. The pong proves that the peer has read everything before that ping. If no call has
begun meanwhile, the connection closes.

A peer whose process is paused sends no pong, and would hold up a drain. So a connection that has sent stream data also
pings ahead of time, whenever it gets idle. That pong is a *confirmation*: until the next call begins, it proves that
closing would cost the peer nothing.
"""

import math
from typing import Final

import trio

from swimring.calls import CallConnection, SessionStream, Writer
from swimring.mux.flow_control import CAUGHT_UP

_CONFIRM_WITHIN: Final = 2.0
"""Seconds of silence after which a drain stops waiting for a peer that has all bytes of its calls and streams."""
_CONFIRMATION_INTERVAL: Final = 1.0
"""The least seconds between two pings that ask for a confirmation."""
_CONFIRMATION: Final = b"#"
"""The first byte of a ping whose pong confirms that the peer has received all calls and streams so far."""
_LAST_PING: Final = b"received"
"""The payload of the ping that is sent behind all else, before the connection closes."""
LAST_WORDS: Final = 0.5
"""Seconds in which a connection that ends may still write or read the reason."""


class OrderlyEnd:
    """What one connection waits for before it closes: its calls, the functions of replies, and its last pong."""

    def __init__(self, connection: CallConnection, writer: Writer) -> None:
        self.reached: Final = trio.Event()
        """Set when nothing is in flight any more, or the connection has ended."""
        self._connection = connection
        self._session = connection.session
        self._writer = writer
        self._sent_by_ended_streams = 0
        self._confirmed = b""  # the payload of the last confirmation
        self._asked_at = -math.inf
        self._progress_at_last_ping = -1
        self._last_ping_at: float | None = None  # None unless its pong is awaited
        self._has_alarm = False  # whether a task waits in `_wake_writer_at`

    def begin(self) -> None:
        """Look for the end after each write from now on."""
        self._writer.watched = True
        self._writer.wake()

    def on_written(self) -> bool:
        """Send the ping that is due, now that nothing is left to write. Return whether the connection may close."""
        if self._writer.watched and self._may_close():
            self.reached.set()
            return True
        if self._sent_by_ended_streams and self._session.idle and self.is_confirmation_due():
            self._asked_at = self._connection.now()
            self._connection.ping(self._full_confirmation())
        return False

    def on_stream_end(self, stream: SessionStream) -> None:
        """Count the bytes of a stream that no task uses any more."""
        self._sent_by_ended_streams += stream.sent
        is_awaited = self._writer.watched and stream in self._connection.streams.reply_functions
        if is_awaited or self.is_confirmation_due():
            self._writer.wake()

    def on_pong(self, payload: bytes) -> None:
        """Record the answer to the last ping, or a confirmation."""
        if payload == _LAST_PING:
            self._last_ping_at = None
            self._writer.wake()
        elif payload.startswith(_CONFIRMATION):
            self._confirmed = payload

    def _full_confirmation(self) -> bytes:
        """Return the payload of a ping that covers all calls and streams so far.

        `Session.activity` grows with each new call or stream, so an earlier confirmation differs from this one.
        """
        return _CONFIRMATION + self._session.activity.to_bytes(7, "big")

    def is_confirmation_due(self) -> bool:
        """Return whether to ask for a confirmation: enough stream data was sent, and the last one is out of date."""
        # Below `CAUGHT_UP` bytes a reader returns no credit, so closing cannot cause a reset that drops data.
        if self._sent_by_ended_streams < CAUGHT_UP or not self._connection.usable or self._writer.watched:
            return False
        is_time = self._connection.now() >= self._asked_at + _CONFIRMATION_INTERVAL
        return is_time and self._confirmed != self._full_confirmation()

    def _may_close(self) -> bool:
        """Return whether nothing is lost if the connection closes. Otherwise the writer looks again later."""
        # Until the peer has sent GOAWAY as well, its calls may still be on their way over a duplicate.
        no_call_follows = self._session.peer_going_away or not self._connection.superseded
        if not (self._session.idle and no_call_follows and self._connection.open):
            return False
        # In a tunnel through a third member, a pacer holds bytes back and waits for their acknowledgement.
        if self._writer.pacer is not None and not self._writer.pacer.is_settled:
            return False
        return not (self._waits_for_replies() or self._waits_for_delivery())

    def _waits_for_delivery(self) -> bool:
        """Return whether bytes of either side may still be on their way. If so, ask the peer by a ping behind them."""
        if self._last_ping_at is None:
            # A drain refuses the peer's calls, and its own plain calls must not prolong it: answers confirm them.
            progress = self._session.activity if self._connection.superseded else self._sent_by_streams()
            if progress == self._progress_at_last_ping:
                return False
            self._progress_at_last_ping = progress
            self._last_ping_at = self._connection.now()
            self._connection.ping(_LAST_PING)
            return True
        patience = self._patience_for_pong()
        return patience == math.inf or self._waits_until(max(self._last_ping_at, self._connection.heard) + patience)

    def _patience_for_pong(self) -> float:
        """Return the seconds of silence after which the connection closes without the pong to its last ping.

        A drain must not wait for a paused peer without need. But bytes that are written may wait in the kernel, while
        their reader returns credit for earlier ones. A closed socket answers that with a reset, and drops the rest.
        """
        if self._connection.superseded:
            return math.inf
        expects_stream_credit = self._sent_by_streams() >= CAUGHT_UP  # a reader returns no credit for fewer bytes
        if not (expects_stream_credit or self._session.expects_message_credit):
            return LAST_WORDS
        return _CONFIRM_WITHIN if self._confirmed == self._full_confirmation() else math.inf

    def _sent_by_streams(self) -> int:
        return self._sent_by_ended_streams + sum(stream.sent for stream in self._connection.streams.by_id.values())

    def _waits_for_replies(self) -> bool:
        """Return whether a drain has to wait for a function that a handler has returned to serve a stream.

        Such a function may work on its input after both directions of its stream have ended. One that has read all
        its input may wait for ever, as for news, so it does not count.
        """
        if self._connection.superseded or self.reached.is_set():
            return False
        ends = [stream.busy_until for stream in self._connection.streams.reply_functions]
        return self._waits_until(max(ends, default=-math.inf))

    def _waits_until(self, moment: float) -> bool:
        """Return whether ``moment`` is ahead. If so, wake the writer within a second: a read can bring it nearer."""
        now = self._connection.now()
        if moment <= now:
            return False
        if not self._has_alarm:
            self._has_alarm = True
            self._connection.spawn(self._wake_writer_at, min(moment, now + 1), name="swimring wait for streams")
        return True

    async def _wake_writer_at(self, moment: float) -> None:
        await trio.sleep_until(moment)
        self._has_alarm = False
        self._writer.wake()
