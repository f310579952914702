"""Finds other nodes of the cluster on the local network, by a request to a multicast group.

The addresses that arrive are *seeds*: this node tries to join the cluster there. A datagram has this form:

    magic byte | CBOR array: kind, host, port | tag

The kind is 1 for a request and 0 for an answer. Both contain the address of their sender and both go to the group, so
that one request serves all nodes. A node answers after a short random pause, and not at all once three others have. So
a request costs a handful of datagrams, however many nodes there are.

The tag is 8 bytes of SipHash-2-4, keyed by the name of the cluster. It keeps clusters apart, and authenticates nothing.
"""

import hashlib
import hmac
import logging
import random
from collections import OrderedDict
from typing import Final

import siphash24
import trio

from swimring.codec import decode, encode
from swimring.duties import open_duties
from swimring.errors import ProtocolError, RemoteProtocolError
from swimring.identity import Address, is_host, is_loopback
from swimring.net import Datagrams

logger = logging.getLogger(__name__)

MAGIC: Final = 0xD1
ANSWERS_WITHIN: Final = 0.2
"""Seconds within which a node answers."""
ENOUGH_ANSWERS: Final = 3
"""After this many answers to a request the other nodes send none."""
REQUEST_INTERVAL: Final = 1.0
"""The least number of seconds between two requests in the group."""
EXPIRES_AFTER: Final = 600.0
"""Seconds after which an address that was not received again is dropped."""
MAX_ADDRESSES: Final = 256
"""The number of addresses kept; beyond, the one received longest ago is dropped."""

_ANSWER = 0
_REQUEST = 1
_TAG_SIZE: Final = 8
_LARGEST: Final = 320  # bytes of a datagram: the longest host name fits, with some room
_LONGEST_HOST: Final = 253


def multicast_key(cluster: str) -> bytes:
    """Return the 16-byte key of the tags of ``cluster``. It differs from that of gossip."""
    return hashlib.blake2b(cluster.encode(), digest_size=16, person=b"swimring-cast").digest()


def encode_announcement(address: Address, *, is_request: bool, key: bytes) -> bytes:
    """Encode a request or an answer with ``address``."""
    data = bytes([MAGIC]) + encode([_REQUEST if is_request else _ANSWER, address.host, address.port])
    return data + _tag(data, key)


def decode_announcement(data: bytes, *, key: bytes) -> tuple[Address, bool]:
    """Return the address in a datagram, and whether the datagram is a request.

    Raises:
        RemoteProtocolError: the datagram is not one of this cluster and version.
    """
    body = data[:-_TAG_SIZE]
    tag = data[-_TAG_SIZE:]
    if not body or len(data) > _LARGEST or body[0] != MAGIC:
        raise RemoteProtocolError("no multicast datagram of this version")
    if not hmac.compare_digest(_tag(body, key), tag):
        raise RemoteProtocolError("of another cluster, or damaged")
    match decode(body[1:]):
        case [int(kind), str(host), int(port), *_] if _is_dialable(host, port):
            return Address(host, port), kind == _REQUEST
        case _:
            raise RemoteProtocolError("no address in it")


def _is_dialable(host: str, port: int) -> bool:
    # Every other node would waste a look-up on a host name that no resolver accepts.
    return is_host(host) and len(host) <= _LONGEST_HOST and 0 < port <= 65_535


class MulticastSeeds:
    """The addresses received in a multicast group. The task `run` has to be running."""

    def __init__(
        self, *, group: Address, datagrams: Datagrams, cluster: str, address: Address, rng: random.Random
    ) -> None:
        """Use ``datagrams``, which are in ``group``, and announce this node at ``address``."""
        self._group = group
        self._datagrams = datagrams
        self._key = multicast_key(cluster)
        self._address = address
        self._rng = rng
        self._received: OrderedDict[Address, float] = OrderedDict()
        self._requested_at = -REQUEST_INTERVAL
        self._answers = 0
        self._answering = False

    def __repr__(self) -> str:
        return f"<MulticastSeeds {self._group}>"

    async def addresses(self) -> tuple[Address, ...]:
        """Send a request, unless another node just has, wait for the answers, and return the recent addresses.

        Raises:
            OSError: the request could not be sent.
        """
        if trio.current_time() - self._requested_at >= REQUEST_INTERVAL:
            self._note_request()
            await self._send(is_request=True)
        await trio.sleep(1.5 * ANSWERS_WITHIN)
        oldest = trio.current_time() - EXPIRES_AFTER
        return tuple(address for address, received_at in self._received.items() if received_at > oldest)

    async def run(self) -> None:
        """Receive and answer requests until cancelled."""
        async with open_duties() as nursery:
            while True:
                for data, source in await self._datagrams.receive():
                    self._handle(data, source, nursery)

    def _handle(self, data: bytes, source: Address, nursery: trio.Nursery) -> None:
        try:
            address, is_request = decode_announcement(data, key=self._key)
        except ProtocolError as error:
            logger.debug("multicast from %s: %s", source, error)
            return
        # Ignore this node's own datagrams, which the group sends back, and a loopback address from another machine.
        if address == self._address or (is_loopback(address.host) and not is_loopback(source.host)):
            return
        self._received[address] = trio.current_time()
        self._received.move_to_end(address)
        if len(self._received) > MAX_ADDRESSES:
            self._received.popitem(last=False)
        if not is_request:
            self._answers += 1
        else:
            self._note_request()
            if not self._answering:  # one answer serves all requests that arrive meanwhile
                self._answering = True
                nursery.start_soon(self._answer)

    def _note_request(self) -> None:
        self._requested_at = trio.current_time()
        self._answers = 0

    async def _answer(self) -> None:
        try:
            await trio.sleep(self._rng.uniform(0, ANSWERS_WITHIN))
            if self._answers < ENOUGH_ANSWERS:
                await self._send(is_request=False)
        except OSError as error:
            logger.debug("no answer to multicast: %s", error)
        finally:
            self._answering = False

    async def _send(self, *, is_request: bool) -> None:
        await self._datagrams.send(
            encode_announcement(self._address, is_request=is_request, key=self._key), self._group
        )


def _tag(data: bytes, key: bytes) -> bytes:
    return bytes(siphash24.siphash24(data, key=key).digest())
