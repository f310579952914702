"""Functions that feed bytes to each decoder of untrusted input. Only `RemoteProtocolError` may escape.

Each target also bounds the memory that is kept for the bytes. Hypothesis drives them in tests/fuzz/test_targets.py.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import siphash24

from swimring.codec import as_cbor, decode, encode, pack, unpack
from swimring.errors import LocalProtocolError, RemoteProtocolError
from swimring.identity import NodeId
from swimring.mux import (
    CallArrived,
    CallHeader,
    CallKind,
    DataArrived,
    Hello,
    Limits,
    Phase,
    Secret,
    Session,
    decode_failure,
    decode_fields,
)
from swimring.mux.call_header import split_batch, split_request
from swimring.mux.handshake import cluster_digest
from swimring.mux.item_framing import ItemReader
from swimring.swim import MAGIC, decode_datagram, encode_datagram, tag_key

if TYPE_CHECKING:
    from collections.abc import Callable

LIMITS: Final = Limits(streams=50, frame_body=16_384, stream_window=16_384, connection_window=32_768)
HELLO: Final = Hello(node=NodeId("b", 1), cluster=cluster_digest("test"), limits=LIMITS).to_bytes()
GREETING: Final = b"\xf1" + len(HELLO).to_bytes(3, "big") + bytes([1, 0]) + bytes(7) + HELLO
GOSSIP_KEY: Final = tag_key("test")
_SECRET: Final = Secret(keys=(bytes(32),), nonce=bytes(32), required=True)
_KEPT_PER_BYTE: Final = 60
"""A frame of 12 bytes may open a call, which takes a few hundred bytes."""
_KEPT_ANYWAY: Final = 60_000


def size_of(*roots: object) -> int:
    """Return the size of objects and everything they refer to, without classes, functions and modules."""
    seen: set[int] = set()
    todo: list[Any] = list(roots)
    total = 0
    while todo:
        one = todo.pop()
        if id(one) in seen or callable(one):
            continue
        seen.add(id(one))
        total += sys.getsizeof(one)
        if isinstance(one, dict):
            todo += [*one.keys(), *one.values()]
        elif isinstance(one, (list, tuple, set, frozenset)) or type(one).__name__ == "deque":
            todo += one
        elif type(one).__module__.startswith("swimring"):
            names = [name for kind in type(one).__mro__ for name in getattr(kind, "__slots__", ())]
            todo += [getattr(one, name) for name in names if hasattr(one, name)]
            todo.append(getattr(one, "__dict__", None))
    return total


def feed(session: Session, data: bytes) -> None:
    """Feed ``data`` in pieces whose size the first byte sets, act as an application, and check the memory kept."""
    step = (1, 7, 500, 1 << 20)[data[0] & 3] if data else 1
    read = bool(data and data[0] & 4)
    try:
        for start in range(1, len(data), step):
            for event in session.receive(data[start : start + step]):
                _act(session, event, read=read)
        session.receive_eof()
    except RemoteProtocolError:
        assert session.phase is Phase.CLOSED
    kept = size_of(session)
    assert kept <= _KEPT_ANYWAY + _KEPT_PER_BYTE * len(data), f"{kept} bytes are kept of {len(data)}"
    session.bytes_to_send()


def _act(session: Session, event: object, *, read: bool) -> None:
    if isinstance(event, DataArrived) and read:
        session.consume(event.stream_id, len(event.data))
    elif isinstance(event, CallArrived) and read:
        if event.header.kind is CallKind.CAST:
            session.done(event.call_id)
        elif session.has_credit(1):
            session.reply(event.call_id, b"\xf6")


def stranger(data: bytes, *, dialled: bool = False, secret: Secret | None = None) -> None:
    """Feed bytes to a session that has received no hello."""
    feed(Session(me=NodeId("a", 1), cluster="test", limits=LIMITS, dialled=dialled, secret=secret), data)


def peer(data: bytes, *, dialled: bool = False) -> None:
    """Feed bytes to a session whose peer has sent a valid hello, while calls are open."""
    session = Session(me=NodeId("a", 1), cluster="test", limits=LIMITS, dialled=dialled)
    session.receive(GREETING)
    for number in range(3):
        session.request(CallHeader(cmd="c", streams=("x",) * (number % 2)), b"\xa0")
    session.request(CallHeader(cmd="c", kind=CallKind.CAST), b"\xa0")
    session.bytes_to_send()
    feed(session, data)


def items(data: bytes) -> None:
    """Feed bytes to a reader of items; the items equal the input, and at most one is kept."""
    reader, found = ItemReader(1_000), []
    step = 1 + (data[0] if data else 0)
    try:
        for start in range(1, len(data), step):
            found += reader.feed(data[start : start + step])
            assert size_of(reader) <= 5_000
        reader.finish()
    except RemoteProtocolError:
        return
    assert b"".join(len(one).to_bytes(4, "big") + one for one in found) == data[1:]


def decoders(data: bytes) -> None:
    """Feed bytes to each decoder of the content of a frame."""
    for decoder in (decode, Hello.from_bytes, split_request, split_batch, partial(decode_fields, CallHeader(cmd="c"))):
        with suppress(RemoteProtocolError):
            decoder(data)
    with suppress(RemoteProtocolError):
        decode_failure(data)


def message_pack(data: bytes) -> None:
    """Read the quick form of a value; what can be read can be written, unless it is a decimal of too many digits."""
    with suppress(RemoteProtocolError):
        value = unpack(b"\xff" + data)
        try:
            assert as_cbor(pack(value)) == encode(value)
        except LocalProtocolError as error:
            if "a decimal has at most" not in str(error):
                raise


def gossip(data: bytes) -> None:
    """Decode a datagram with a valid tag; what can be decoded survives encoding."""
    with suppress(RemoteProtocolError):
        decode_datagram(data, key=GOSSIP_KEY)
    body = bytes([MAGIC]) + data
    with suppress(RemoteProtocolError):
        envelope = decode_datagram(body + siphash24.siphash24(body, key=GOSSIP_KEY).digest(), key=GOSSIP_KEY)
        assert decode_datagram(encode_datagram(envelope, key=GOSSIP_KEY), key=GOSSIP_KEY) == envelope


TARGETS: Final[dict[str, Callable[[bytes], None]]] = {
    "listener": stranger,
    "dialler": partial(stranger, dialled=True),
    "secret-listener": partial(stranger, secret=_SECRET),
    "secret-dialler": partial(stranger, dialled=True, secret=_SECRET),
    "peer-that-dialled": peer,
    "peer-that-was-dialled": partial(peer, dialled=True),
    "items": items,
    "decoders": decoders,
    "message-pack": message_pack,
    "gossip": gossip,
}
