"""The two forms of large metadata, the decoders of manifests, and the table of one node."""

import hashlib
from contextlib import suppress
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring.client.topology import Topology
from swimring.client.topology_updates import ClusterState
from swimring.codec import decode, encode
from swimring.errors import ConfigError, RemoteProtocolError
from swimring.identity import NodeId
from swimring.swim import (
    GATHERING_TAG,
    HANDOFF_TAG,
    SETTINGS_TAG,
    UNWELL_TAG,
    BytesRefused,
    Envelope,
    LargeMetadata,
    ManifestTable,
    Member,
    Metadata,
    Rumour,
    ServingState,
    State,
    Status,
    all_have_formed,
    decode_frame,
    encode_frame,
    expand,
    lacks_manifest,
    records_from_wire,
    records_to_wire,
    split_records,
    with_services,
)
from swimring.swim.manifests.manifest import MAX_SERVICES, manifests_from
from swimring.swim.manifests.record_lists import MANIFEST_BYTES
from swimring.swim.member import METADATA_LIMIT
from swimring.swim.member_table import MemberTable
from tests.support.membership.members import member

NAMES = tuple(f"service{number:03}" for number in range(200))
SHOP = LargeMetadata(services=NAMES)
KEY = bytes(16)

values = st.recursive(
    st.none() | st.booleans() | st.integers(0, 2**32) | st.text(max_size=4) | st.binary(max_size=20),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=2) | st.binary(max_size=2), inner),
    max_leaves=5,
)


@st.composite
def large_metadata(draw):
    names = NAMES[: draw(st.integers(1, len(NAMES)))]
    some = st.sets(st.sampled_from(names), max_size=4)
    unwell, absent = draw(some), draw(some)
    tags = {"own": "x" * draw(st.integers(0, 600))} | draw(st.sampled_from([{}, {SETTINGS_TAG: "0f"}]))
    tags = with_services(with_services(tags, UNWELL_TAG, unwell), HANDOFF_TAG, absent - unwell)
    metadata = LargeMetadata(services=tuple(set(names) - absent), tags=tags, zone=draw(st.text(max_size=5)))
    return metadata.with_serving_state(ServingState(storage=draw(st.binary()), scarce=draw(st.booleans())))


def in_datagram(record):
    return Member.from_wire(decode(record.encoded))


def test_the_bytes_of_both_forms_are_those_of_the_specification():
    tags = {UNWELL_TAG: "b c", HANDOFF_TAG: "d", "rack": "1"}
    metadata = LargeMetadata(services=("a", "b"), tags=tags).with_serving_state(ServingState(storage=b"id"))
    (manifest,) = metadata.manifests
    assert decode(manifest.encoded) == [["a", "b", "c", "d"], b"id", "", "", {}]
    reference = [hashlib.blake2b(manifest.encoded, digest_size=16).digest(), None, bytes([0b11_10_01_00])]
    assert metadata.to_wire() == [[], 1, "", "", {"rack": "1"}, None, None, None, reference]


@pytest.mark.slow
@given(st.lists(large_metadata(), max_size=2))
def test_a_list_of_records_comes_back_whole_with_each_manifest_once(drawn):
    records = [member(f"m{number}", metadata=each) for number, each in enumerate([*drawn, Metadata(), *drawn])]
    wire = decode(encode(records_to_wire(records)))
    assert records_from_wire(wire) == records
    attached = [manifest for record in wire for manifests in record[8:] for manifest in manifests]
    assert len(attached) == len(set(attached))


@pytest.mark.slow
@given(large_metadata(), large_metadata())
def test_the_bytes_and_the_order_of_a_record_do_not_depend_on_its_manifests(before, after):
    sent = member(incarnation=6, metadata=after)
    kept = expand(in_datagram(sent), {}, known=member(metadata=before))
    assert (kept.encoded, kept.summary) == (sent.encoded, sent.summary)
    assert not kept.supersedes(sent)
    assert not sent.supersedes(kept)
    assert kept.metadata.services == (after if after.manifests[0] == before.manifests[0] else before).services
    assert expand(kept, {each.digest: each for each in after.manifests}, known=kept) == sent


@pytest.mark.slow
@given(st.integers(0, 5), values, st.binary(max_size=20))
def test_a_damaged_manifest_is_refused_or_usable(index, value, noise):
    items = [["a"], b"", "", "", {}, None]
    items[index] = value
    for wire in [encode(items)], [encode(items) + noise], [noise], value:
        with suppress(RemoteProtocolError):
            for manifest in manifests_from(wire):
                brief = Metadata(further=encode([None, None, [manifest.digest, manifest.digest, noise]]))
                record = expand(member(metadata=brief), {manifest.digest: manifest})
                assert replace(record.metadata).services == record.metadata.services


@pytest.mark.slow
@given(st.integers(0, 3), values)
def test_a_damaged_or_extended_reference_is_passed_on_unchanged(index, value):
    (record,) = records_to_wire([member(metadata=SHOP)])
    record[6][8][index : index + 1] = [value]
    with suppress(RemoteProtocolError):
        assert records_from_wire([record])[0].to_wire() == record[:7]


@pytest.mark.parametrize("services", [["b", "a"], ["a", "a"], ["a b"], [1], sorted(map(str, range(MAX_SERVICES + 1)))])
def test_a_manifest_with_impossible_services_is_refused(services):
    with pytest.raises(RemoteProtocolError):
        manifests_from([encode([services, b"", "", "", {}])])


@pytest.mark.slow
@given(st.sampled_from([None, (), SHOP.manifests]), values | st.just(KEY))
def test_a_state_comes_back_unless_its_wanted_hash_is_malformed(manifests, wanted):
    state = State(more=False, manifests=manifests, wanted_manifest=wanted)
    frame = encode_frame(Envelope(source=NodeId("a", 1), incarnation=1, message=state), key=KEY)
    if wanted is None or (isinstance(wanted, bytes) and len(wanted) == 16):
        assert decode_frame(frame, key=KEY).message == state
    else:
        with pytest.raises(BytesRefused):
            decode_frame(frame, key=KEY)


@pytest.mark.parametrize(("count", "padding"), [(1, 349), (1, 350), (200, 300), (200, 301), (MAX_SERVICES, 9000)])
def test_all_marks_and_flags_fit_the_brief_form_and_change_no_manifest(count, padding):
    plain = LargeMetadata(services=tuple(map(str, range(count))), tags={"a": "x" * padding})
    tags = with_services({**plain.tags, GATHERING_TAG: "65535", SETTINGS_TAG: "f" * 16}, UNWELL_TAG, plain.services)
    longest = ServingState(phase=255, hold=65535, level=255, customized=True)
    full = replace(plain, services=(), tags=tags, weight=65535, details=bytes(8)).with_serving_state(longest)
    assert len(encode(full.to_wire())) <= METADATA_LIMIT
    assert full.manifests == plain.manifests


def test_large_metadata_has_limits_too():
    with pytest.raises(ConfigError, match="at most 16384 bytes"):
        replace(SHOP, tags={"a": "x" * 15_000})
    with pytest.raises(ConfigError, match="at most 1400"):
        LargeMetadata(services=tuple(map(str, range(MAX_SERVICES + 1))))


def test_lists_of_records_are_bounded_and_pieces_lose_no_manifest():
    records = [member(f"m{n}", metadata=replace(SHOP, tags={str(n): "x" * 14_000})) for n in range(20)]
    assert len(encode(records_to_wire(records))) < MANIFEST_BYTES + 20 * METADATA_LIMIT
    pieces = split_records(records, most=128)
    assert [each for piece in pieces for each in records_from_wire(records_to_wire(piece))] == records


def test_a_successor_does_not_inherit_the_services_of_a_process_that_has_ended():
    successor = in_datagram(member(generation=2, metadata=LargeMetadata(services=("other",))))
    record = expand(successor, {}, known=member(status=Status.LEFT, metadata=SHOP))
    assert record.metadata.services == ()
    assert not all_have_formed([record])


async def test_a_client_keeps_the_previous_services_until_the_same_record_comes_with_its_manifest():
    topology = Topology(ClusterState(cluster="shop", points=8, members=(member(metadata=SHOP),)))
    changed = member(incarnation=6, metadata=LargeMetadata(services=("other",)))
    topology.apply([changed.to_wire()])
    assert (topology.members[0].incarnation, topology.services()) == (6, NAMES)
    topology.apply(records_to_wire([changed]))
    topology.apply([changed.to_wire()])
    assert topology.services() == ("other",)


def test_a_table_shares_a_manifest_and_drops_it_with_its_last_record():
    records = MemberTable(member("me"))
    table = ManifestTable(records)
    (manifest,) = SHOP.manifests
    table.add(manifest)
    assert table.get(manifest.digest) is None
    records.put(table.expand(Rumour(member=in_datagram(member("a", metadata=SHOP)))).member)
    table.follow("a")
    assert lacks_manifest(records["a"])
    records.put(member("b", metadata=SHOP))
    assert table.follow("b") == [member("a", metadata=SHOP)] == [records["a"]]
    for name in "ab":
        assert table.get(manifest.digest) == manifest
        records.drop([records[name]])
        table.follow(name)
    assert table.get(manifest.digest) is None
