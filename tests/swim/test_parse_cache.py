"""Rumours that were read before are recognised by their bytes, and only by those."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring.codec import decode, encode
from swimring.errors import ProtocolError, RemoteProtocolError
from swimring.identity import Address, NodeId
from swimring.swim import (
    BytesRefused,
    Envelope,
    Gossip,
    Member,
    Metadata,
    Rumour,
    State,
    Status,
    Summary,
    decode_datagram,
    decode_frame,
    encode_datagram,
    encode_frame,
    tag_key,
)
from swimring.swim.wire import _encoded, _from_wire, _sealed, array_head
from tests.support.membership.members import member, rumour

KEY = tag_key("test")
ME = NodeId("alice", 1)


def envelope(*rumours: Rumour, sequence: int = 0) -> Envelope:
    return Envelope(source=ME, incarnation=1, sequence=sequence, message=Gossip(), rumours=rumours)


def through(sent: Envelope) -> Envelope:
    return decode_datagram(encode_datagram(sent, key=KEY), key=KEY)


def wire(*rumours: object, rest: tuple[object, ...] = ()) -> list[object]:
    return [5, 0, "alice", 1, 1, "", 0, list(rumours), *rest]


def test_a_rumour_that_was_parsed_before_is_the_same_object() -> None:
    first = through(envelope(rumour(Status.ALIVE, 7, name="seen"), rumour(Status.DEAD, 3, name="other")))
    second = through(envelope(rumour(Status.DEAD, 3, name="other"), rumour(Status.ALIVE, 7, name="seen"), sequence=9))
    assert first.rumours[0] is second.rumours[1]
    assert first.rumours[1] is second.rumours[0]


def digest(*summaries: Summary) -> tuple[Summary, ...]:
    """Return the parsed state with ``summaries``."""
    sent = Envelope(source=ME, incarnation=1, message=State(more=False, digest=summaries, checksum=7))
    read = decode_frame(encode_frame(sent, key=KEY), key=KEY)
    assert read == sent
    assert isinstance(read.message, State)
    return read.message.digest or ()


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 30), st.integers(1, 40), st.sampled_from(Status)), max_size=60))
def test_a_digest_is_parsed_as_it_was_encoded(said: list[tuple[int, int, Status]]) -> None:
    digest(*(Summary.of(member(f"n{name}", status, number)) for name, number, status in said))


def test_a_line_of_a_digest_that_begins_as_a_known_one_and_is_longer_is_another_one() -> None:
    line = Summary.of(member("long", Status.ALIVE, 3))
    digest(line)
    later = [*line.to_wire(), "more"]
    read = _from_wire([8, 0, "alice", 1, 1, "", 0, [], False, [later, line.to_wire()], None])
    assert read.message == State(more=False, digest=(line, line))


def test_accusers_make_different_rumours_about_one_record() -> None:
    read = through(envelope(*(rumour(Status.SUSPECT, 7, name="bob", accuser=accuser) for accuser in ("carol", "dave"))))
    assert [each.accuser for each in read.rumours] == ["carol", "dave"]
    assert read.rumours[0].member is read.rumours[1].member


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 30), st.integers(1, 40), st.sampled_from(Status)), max_size=60))
def test_rumours_are_parsed_as_they_were_encoded(said: list[tuple[int, int, Status]]) -> None:
    rumours = tuple(rumour(status, number, name=f"n{name}") for name, number, status in said)
    assert through(envelope(*rumours)).rumours == rumours
    frame = Envelope(source=ME, incarnation=1, message=State(more=False), rumours=rumours)
    assert decode_frame(encode_frame(frame, key=KEY), key=KEY) == frame


def test_a_rumour_that_begins_as_a_known_one_and_is_longer_is_another_one() -> None:
    known = rumour(Status.SUSPECT, 7, name="bob").member
    through(envelope(Rumour(member=known)))
    longer = through(envelope(Rumour(member=known, accuser="carol")))
    assert longer.rumours[0].accuser == "carol"
    later = wire([*known.to_wire(), "carol", "what a later version adds"])
    assert _from_wire(later).rumours == (Rumour(member=known, accuser="carol"),)


def test_numbers_that_are_equal_and_no_integers_are_refused_though_their_rumour_is_known() -> None:
    record = member("bob", Status.ALIVE, 1)
    through(envelope(Rumour(member=record)))
    for place, wrong in ((3, True), (3, 1.0), (4, True), (5, False)):
        claimed = record.to_wire()
        claimed[place] = wrong
        with pytest.raises(RemoteProtocolError):
            _from_wire(wire(claimed))


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\x88",
        encode([]),
        encode(wire()[:7]),
        encode(wire(["x"])),
        encode(wire()) + b"\x00",
        encode(wire(rumour(Status.ALIVE, 1).to_wire()))[:-3],
        encode([*wire()[:7], "no list"]),
        encode([*wire()[:7], {}]),
        encode([5, 0, ["alice"], 1, 1, "", 0, []]),
        encode([*wire()[:7], [rumour(Status.ALIVE, 1).to_wire()] * 4097]),
        b"\x88\x05\x00\x7f" + encode(wire())[3:],
        *(encode(wire())[:-1] + cut for cut in (b"\x98", b"\x99", b"\x99\x00")),
    ],
    ids=lambda body: body[-12:].hex() or "empty",
)
def test_malformed_rumours_are_refused_with_the_cache_as_without(body: bytes) -> None:
    with pytest.raises(BytesRefused):
        decode_datagram(_sealed(b"\xe1" + body, KEY)[:4096], key=KEY)


@pytest.mark.slow
@given(st.integers(0, 70_000).filter(lambda count: count < 65_536))
def test_the_head_of_an_array_is_that_of_cbor(count: int) -> None:
    head = array_head(count)
    assert encode([0] * count)[: len(head)] == head


def test_cached_bytes_equal_the_wire_form() -> None:
    record = member("bob", Status.SUSPECT, 7)
    for each in (record, Rumour(member=record), Rumour(member=record, accuser="carol"), Summary.of(record)):
        assert each.encoded == each.encoded == encode(each.to_wire())
        assert decode(each.encoded) == each.to_wire()


def test_items_appended_to_a_rumour_do_not_fill_the_cache() -> None:
    record = member("padded", Status.ALIVE, 1)
    (known,) = _from_wire(wire([*record.to_wire(), "carol"])).rumours
    assert known == Rumour(member=record, accuser="carol")
    for padding in (500, 2000, 60_000):
        padded = [*record.to_wire(), "carol", "x" * padding]
        assert _from_wire(wire(padded)).rumours[0] is known


# ------------------------------------------------------------------------------------ against a reader without memory

NAMES = st.sampled_from(["a", "bob", *(letter * size for letter in "xy" for size in (22, 23, 24, 25, 64))])
NUMBERS = st.sampled_from([0, 1, 23, 24, 255, 256, 1 << 40])
RECORDS = st.builds(
    Member,
    name=NAMES,
    address=st.builds(Address, st.sampled_from(["10.0.0.1", "h" * 30]), st.sampled_from([1, 24, 7979])),
    generation=NUMBERS,
    incarnation=NUMBERS,
    status=st.sampled_from(Status),
    metadata=st.sampled_from([Metadata(), Metadata(services=("kv",), tags={"a": "b"}, details=b"12345678")]),
)
STATES = st.builds(
    State, more=st.booleans(), digest=st.none() | st.lists(RECORDS.map(Summary.of), max_size=30).map(tuple)
)
SENT = st.builds(
    Envelope,
    source=st.just(ME),
    incarnation=NUMBERS,
    sequence=NUMBERS,
    message=st.just(Gossip()) | STATES,
    rumours=st.lists(st.builds(Rumour, member=RECORDS, accuser=st.just("") | NAMES), max_size=6).map(tuple),
)
TELLING = bytes.fromhex("00 01 18 19 1b 20 40 5f 60 61 77 78 79 7f 80 85 86 87 88 89 98 99 9b 9f a0 c2 f4 f5 f6 f7 ff")
DAMAGED = st.just(b"") | st.sampled_from(TELLING).map(lambda byte: bytes([byte])) | st.binary(max_size=2)


def understood(body: bytes) -> str:
    """What is read of ``body``, with all types: True is equal to 1."""
    try:
        return repr(_from_wire(decode(body)))
    except ProtocolError:
        return "refused"


def understood_afresh(body: bytes) -> str:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("swimring.swim.wire._read_rumour", Rumour.from_wire)
        return understood(body)


@pytest.mark.slow
@given(SENT, st.lists(st.tuples(st.floats(0, 1), st.sampled_from([0, 1, 1, 30]), DAMAGED), max_size=3))
def test_damaged_bytes_are_read_as_if_nothing_had_been_read_before(
    sent: Envelope, damages: list[tuple[float, int, bytes]]
) -> None:
    body = _encoded(sent)
    assert understood(body) == understood_afresh(body) == repr(sent)
    for place, lost, instead in damages:
        at = int(place * len(body))
        body = body[:at] + instead + body[at + lost :]
        assert understood(body) == understood_afresh(body)
