"""TLS over a byte stream of anyio.

`TlsRecords` encrypts and decrypts without any I/O, and nodes use the same class. This file moves its bytes.
"""

import ssl
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import anyio
from anyio.abc import ByteStream
from anyio.streams.tls import TLSAttribute

from swimring.certificates import is_end
from swimring.certificates.tls_records import TlsRecords

_ALL: Final = 1024 * 1024
"""More bytes than one read of the transport returns."""


class TlsStream(ByteStream):
    """An encrypted stream for one task that sends and one that receives. `shake_hands` comes first.

    Closing sends no close_notify, because the protocol of calls marks its own end. If TLS has to answer the peer by
    itself, as for a key update, that answer leaves with the next send.
    """

    def __init__(self, transport: ByteStream, records: TlsRecords) -> None:
        """Run over ``transport``."""
        self.transport: Final = transport
        self.records: Final = records
        self.read_transport: Callable[[], Awaitable[bytes]] = transport.receive
        """Returns the next encrypted bytes. A connection replaces it by a quicker function."""

    @property
    def extra_attributes(self) -> Mapping[Any, Callable[[], Any]]:
        """Those of the transport, the TLS object, and the certificate of the node."""
        tls = self.records.ssl_object
        return {
            **self.transport.extra_attributes,
            TLSAttribute.ssl_object: lambda: tls,
            TLSAttribute.peer_certificate_binary: lambda: tls.getpeercert(binary_form=True),
        }

    async def shake_hands(self) -> None:
        """Perform the TLS handshake.

        Raises:
            ssl.SSLError: one side rejects the other.
            anyio.EndOfStream: the node has hung up.
        """
        try:
            while not self.records.shake_hands():
                await self._flush()
                self.records.receive(await self.read_transport())
        except ssl.SSLError as error:
            if is_end(error):
                raise anyio.EndOfStream from None
            raise
        await self._flush()

    async def receive(self, max_bytes: int = _ALL) -> bytes:
        """Return the plain bytes of all records that have arrived; raises `anyio.EndOfStream` at the end."""
        while (data := self.records.decrypt(max_bytes)) is None:
            self.records.receive(await self.read_transport())
        if not data:
            raise anyio.EndOfStream
        return data

    async def send(self, item: bytes) -> None:
        """Encrypt and send. After a cancellation the stream has to be closed."""
        if item:
            self.records.encrypt(item)
        await self._flush()

    async def send_eof(self) -> None:
        """End the sending direction of the transport."""
        await self.transport.send_eof()

    async def aclose(self) -> None:
        """Close the transport."""
        await self.transport.aclose()

    async def _flush(self) -> None:
        if data := self.records.bytes_to_send():
            await self.transport.send(data)
