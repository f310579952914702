"""The record layer of TLS for nodes and clients, without I/O: plain bytes in, encrypted bytes out, and the reverse.

The TLS streams of Trio and anyio return one record, at most 16 KiB, for each iteration of the event loop, and cannot
send without waiting. This layer decrypts all records that have arrived, and lets a small call leave at once.
"""

import ssl
from collections.abc import Callable
from typing import Final

from .settings import is_end

_RECORD: Final = 16 * 1024
"""Plain bytes of the largest record. `ssl` allocates all that a read asks for."""


class TlsRecords:
    """The state of one TLS connection. Its driver has to send all that `bytes_to_send` returns, in order."""

    __slots__ = ("_held_back", "_incoming", "_outgoing", "_unsent", "failure", "ssl_object")

    def __init__(self, wrap: Callable[[ssl.MemoryBIO, ssl.MemoryBIO], ssl.SSLObject]) -> None:
        """``wrap`` makes the TLS object from the buffers for incoming and for outgoing bytes."""
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._unsent = b""
        """Encrypted bytes that the transport did not take in `send_now`."""
        self._held_back = 0
        """Bytes at the beginning of the next data that `send_now` has encrypted already."""
        self.ssl_object: Final = wrap(self._incoming, self._outgoing)
        self.failure: ssl.SSLError | None = None
        """The error of a record that has arrived. It is final."""

    def shake_hands(self) -> bool:
        """Go on with the handshake; return whether it is complete, else more has to arrive.

        Raises:
            ssl.SSLError: one side rejects the other, or the peer has hung up.
        """
        try:
            self.ssl_object.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True

    def receive(self, data: bytes | bytearray) -> None:
        """Take encrypted bytes that have arrived. No bytes mean the end."""
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()

    def decrypt(self, space: int) -> bytes | None:
        """Return up to ``space`` plain bytes; ``b""`` at the end, and None if more has to arrive first.

        Raises:
            ssl.SSLError: a record is damaged, or is an alert. The bytes before it are returned first.
        """
        records: list[bytes] = []
        incoming = self._incoming
        try:
            while space > 0 and self.failure is None:
                if not (incoming.pending or self.ssl_object.pending() or incoming.eof):
                    return b"".join(records) or None  # quicker than the exception of a read in vain
                record = self.ssl_object.read(min(space, _RECORD))
                if not record:
                    incoming.write_eof()
                    break  # the end of the stream, which the next read returns again
                records.append(record)
                space -= len(record)
        except ssl.SSLWantReadError:
            return b"".join(records) or None
        except ssl.SSLError as error:
            if not is_end(error):
                self.failure = error
        if self.failure is not None and not records:
            raise self.failure
        return b"".join(records)

    def encrypt(self, data: bytes | memoryview) -> None:
        """Encrypt ``data``, which is not empty, for `bytes_to_send`.

        Raises:
            ssl.SSLError: the connection has failed or ended.
        """
        new = memoryview(data)[self._held_back :]
        self._held_back = 0
        if new:
            self.ssl_object.write(new)

    @property
    def has_control_records(self) -> bool:
        """Whether TLS itself has something to send, such as the answer to new keys."""
        return self._outgoing.pending > 0

    @property
    def has_bytes_to_send(self) -> bool:
        """Whether `bytes_to_send` would return data."""
        return bool(self._unsent or self._outgoing.pending)

    def bytes_to_send(self) -> bytes:
        """Return the encrypted bytes to write next, or nothing."""
        data = self._unsent + self._outgoing.read()
        self._unsent = b""
        return data

    def send_now(self, data: bytes, write_now: Callable[[bytes], int]) -> int:
        """Encrypt ``data``, and send what ``write_now`` takes without waiting. Return how many bytes count as sent.

        The caller has to pass the rest of ``data`` to `encrypt`, as after a partial write to a socket.
        """
        if self._held_back or not data:
            return 0
        try:
            self.ssl_object.write(data)
        except ssl.SSLError:
            return 0  # `encrypt` raises
        records = self._outgoing.read()
        self._unsent = records[write_now(records) :]
        if self._unsent:
            # All of ``data`` is encrypted, and that cannot be undone. Reporting its last byte as unsent makes the
            # caller come back: `encrypt` then skips that byte, and `bytes_to_send` returns the waiting records.
            self._held_back = 1
        return len(data) - self._held_back
