"""A *broadcast*: a small message of the program to all members, which gossip spreads in its datagrams.

A broadcast reaches a node several times and in any order. So it has an id, by which a node recognises a repetition, and
a *Lamport time*: a counter that is higher than that of each broadcast which its sender had seen. This file has the
value, its limits and its wire form. `broadcast_queue` decides what to pass on.
"""

import hashlib
from dataclasses import dataclass
from typing import Any, Final

from swimring.codec import decode, encode
from swimring.errors import LocalProtocolError, RemoteProtocolError
from swimring.identity import NodeId

from .config import LARGEST_BROADCAST
from .member import NUMBER_LIMIT, array, name_from, number

ID_SIZE: Final = 14
MAX_BROADCAST_NAME: Final = 128
LIST_OVERHEAD: Final = 5
"""The most bytes that a list of broadcasts adds to an envelope besides its items."""
_TIME_SIZE: Final = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Broadcast:
    """A message from an application to all members.

    Attributes:
        time: Lamport time at the sender. A broadcast that follows from another one has a greater time.
        origin: the node that sent it.
        name: its kind, chosen by the application.
        encoded: the payload as CBOR.
    """

    time: int
    origin: NodeId
    name: str
    encoded: bytes

    @property
    def payload(self) -> Any:
        """The decoded payload: a new copy each time."""
        return decode(self.encoded)

    @property
    def order(self) -> tuple[int, NodeId]:
        """A sort key that gives all nodes the same order, in which no broadcast precedes one that it follows from."""
        return (self.time, self.origin)

    @property
    def id(self) -> bytes:
        """14 bytes that identify the broadcast. They sort by time first."""
        return self.time.to_bytes(_TIME_SIZE, "big") + hashlib.blake2b(encode(self.to_wire()), digest_size=6).digest()

    def to_wire(self) -> list[object]:
        """Return the form in gossip: an array that grows at its end."""
        return [self.time, self.origin.name, self.origin.generation, self.name, self.encoded]

    @classmethod
    def from_wire(cls, wire: object) -> Broadcast:
        """Parse the output of `to_wire`, of this version or a later one.

        Raises:
            RemoteProtocolError: ``wire`` is not a broadcast. The payload is not decoded here.
        """
        time, origin, generation, name, encoded = array(wire, 5, "broadcast")
        if not isinstance(encoded, bytes):
            raise RemoteProtocolError("broadcast: a payload is bytes")
        if not isinstance(name, str) or not 1 <= len(name) <= MAX_BROADCAST_NAME:
            raise RemoteProtocolError(f"broadcast: a name of 1 to {MAX_BROADCAST_NAME} characters")
        size = _size(name, encoded)
        if size > LARGEST_BROADCAST:  # no datagram could ever pass it on
            raise RemoteProtocolError(f"broadcast: {size} bytes with its name, more than {LARGEST_BROADCAST}")
        return cls(
            time=number(time, NUMBER_LIMIT, "time"),
            origin=NodeId(name_from(origin), number(generation, NUMBER_LIMIT, "generation")),
            name=name,
            encoded=encoded,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Missed:
    """A listener was too slow. It has lost ``count`` messages that precede the next one; 0: perhaps some."""

    count: int


def encode_payload(name: object, payload: object, *, limit: int) -> bytes:
    """Encode ``payload`` for a broadcast called ``name``.

    Raises:
        LocalProtocolError: the payload cannot be encoded, or name and payload take more than ``limit`` bytes.
    """
    if not isinstance(name, str) or not 1 <= len(name) <= MAX_BROADCAST_NAME:
        raise LocalProtocolError(
            f"broadcast: a name is text of 1 to {MAX_BROADCAST_NAME} characters, found {name!r:.60}"
        )
    encoded = encode(payload)
    size = _size(name, encoded)
    if size > limit:
        raise LocalProtocolError(
            f"broadcast {name!r}: {size} bytes with its name, more than {limit}: broadcast where to find it, "
            "and let members fetch it with a call"
        )
    return encoded


def _size(name: str, encoded: bytes) -> int:
    return len(encode(name)) + len(encoded)


def time_of(identity: bytes) -> int:
    """Return the time of the broadcast with that id."""
    return int.from_bytes(identity[:_TIME_SIZE], "big")


def ids_from(wire: object) -> tuple[bytes, ...]:
    """Parse a list of ids.

    Raises:
        RemoteProtocolError: ``wire`` is not a list of ids.
    """
    if not isinstance(wire, bytes) or len(wire) % ID_SIZE:
        raise RemoteProtocolError(f"ids: bytes, {ID_SIZE} for each")
    return tuple(wire[start : start + ID_SIZE] for start in range(0, len(wire), ID_SIZE))
