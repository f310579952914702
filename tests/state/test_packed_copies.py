"""Packed copies from another node are refused or are sound, and many at once act as they do one by one."""

import random
from dataclasses import astuple, replace

import pytest

from swimring.codec import decode, encode
from swimring.errors import RemoteProtocolError
from swimring.identity import Fence
from swimring.state import (
    NO_FENCE,
    KeyLimits,
    PutResult,
    ReplicaStore,
    RestToken,
    StateCopy,
    check_wholes,
    copy_table,
    dropped_fences,
    read_copy,
    read_packed,
    replica_store,
)
from swimring.state.packed_copies import END_OF_RING, pack_plain, unpack_plain

WHOLE_RING = [(0, END_OF_RING)]
COPY = StateCopy(
    state_key=("kv", b"k"),
    fence=Fence(0x0708, "nö"),
    sequence=3,
    replicas=2,
    state=b"S",
    written=(Fence(0x0706, "m"), 1),
    answers=b"AA",
    base=0,
)


def packed(copies, *, position_of=replica_store._any_position):
    """Return whole entries as they arrive."""
    pairs = sorted((pack_plain(replace(copy, used_at=0.0), position_of(copy.state_key), None), copy) for copy in copies)
    return read_packed("kv", [copy.state_key[1] for _, copy in pairs], [entry for entry, _ in pairs])


def numbered(numbers, **fields):
    return [replace(COPY, state_key=("kv", b"%d" % number), **fields) for number in numbers]


def test_the_bytes_on_the_wire_never_change():
    store = ReplicaStore(position_of=lambda _state_key: 0x0102)
    store.rest(replace(COPY, used_at=5.0), RestToken(1, 2, 3, None))
    copies = store.pack_ranges("kv", WHOLE_RING)
    offer = (
        "0000000000000102 02 00 23 30 0031 0033 00000003 00000001 0000000000000708 6ec3b6 00000001 0000000000000706 6d"
    )
    assert (copies.offers(), copies.wholes()) == ([bytes.fromhex(offer)], [bytes.fromhex(offer) + b"SAA"])
    assert (copies.uses(), copies.costs()) == ([5.0], [COPY.cost])


def mutate(rng, entry):
    changed = bytearray(entry)
    for _ in range(rng.randint(1, 3)):
        at = rng.randrange(len(changed))
        match rng.randrange(8):
            case 0:
                del changed[at + 1 :]
            case 1:
                changed += rng.choice([encode([0, 0, 0, None]), rng.randbytes(9)])
            case 2 | 3:
                changed[at] = (changed[at] + rng.choice([-1, 1])) % 256
            case _:
                changed[at] = rng.choice([0, 0x7F, 0x80, 0xFF, rng.randrange(256)])
    return bytes(changed)


@pytest.mark.parametrize("written", [None, COPY.written])
def test_a_mutated_entry_is_refused_or_is_a_copy_that_could_have_come_singly(written, seed):
    rng = random.Random(seed)
    entry = pack_plain(replace(COPY, written=written), 5, None)
    accepted = 0
    for _ in range(1_500):
        mutant = mutate(rng, entry)
        try:
            check_wholes(read_packed("kv", [b"k"], [mutant]), [5])
        except RemoteProtocolError:
            continue
        accepted += 1
        copy, note = unpack_plain(COPY.state_key, mutant)
        assert (note, copy.used_at, pack_plain(copy, 5, None)) == (None, 0.0, mutant)
        again = read_copy(decode(encode(copy.to_wire())))
        assert (again.version, again.last_write, again.cost) == (copy.version, copy.last_write, copy.cost)
    assert 50 < accepted < 1_000


ENTRY = pack_plain(COPY, 5, None)
LATER_ENTRY = pack_plain(COPY, 6, None)


@pytest.mark.parametrize(
    ("keys", "entries"),
    [
        ([], []),
        ([b"k"], []),
        (["k"], [ENTRY]),
        ([b"k"], [None]),
        ([bytes(1025)], [ENTRY]),
        ([b"k", b"k"], [ENTRY, LATER_ENTRY]),
        ([b"k", b"l"], [LATER_ENTRY, ENTRY]),
        ([b"k", b"l"], [ENTRY, pack_plain(replace(COPY, replicas=1), 6, None)]),
    ],
)
def test_malformed_columns_are_refused(keys, entries):
    with pytest.raises(RemoteProtocolError):
        read_packed("kv", keys, entries)


def describe(store):
    copies = sorted(astuple(replace(copy, position=None)) for copy in store)
    promised = [store.promised(copy.state_key) for copy in numbered(range(40))]
    return copies, promised, store.memory_uses[0], sorted(use.size for use in store.memory_uses), store.count_copies()


@pytest.mark.parametrize("has_limits", [False, True])
def test_many_copies_are_stored_and_dropped_as_they_are_one_by_one(monkeypatch, has_limits, seed):
    monkeypatch.setattr(copy_table, "MAX_PART", 4)
    rng = random.Random(seed)
    limits = KeyLimits("even", forget_after=100)
    many, singly = (
        ReplicaStore(limits_of=lambda state_key: limits if has_limits and int(state_key[1]) % 2 == 0 else None)
        for _ in range(2)
    )
    if has_limits:
        many.expect_limits("kv")
    for step in range(1, 12):
        fence = Fence(rng.randrange(2000, 2003), rng.choice("ab"))
        drawn = numbered(rng.sample(range(40), 15), fence=fence, used_at=float(step))
        for store in many, singly:
            store.promise(drawn[0].state_key, Fence(2001, "a"))
            store.put(replace(drawn[1]))
        held = many.pack_held(packed(drawn))
        new = packed([copy for copy in drawn if copy.state_key[1] not in held.keys])
        new = new.unless(many.are_fenced(new))
        assert not new or many.put_many(new, [float(step)] * len(new))
        if held:
            many.drop_many(held)
        for copy in drawn:
            if singly.get(copy.state_key) is None:
                assert (singly.put(replace(copy)) is PutResult.HELD) == (copy.state_key[1] in new.keys)
            else:
                singly.drop(copy.state_key)
        assert describe(many) == describe(singly)


@pytest.mark.parametrize(
    ("capacity", "limits", "fit"),
    [
        (16, None, 16),
        (99, KeyLimits("kv", memory=16 * COPY.cost), 16),
        (99, KeyLimits("kv", memory=16 * COPY.cost, evict=True), 15),
        (16, KeyLimits("kv", forget_after=9, evict=True), 15),
    ],
)
def test_no_copy_is_stored_unless_all_fit_without_an_eviction(capacity, limits, fit):
    store = ReplicaStore(capacity=capacity * COPY.cost, limits_of=lambda _state_key: limits)
    if limits is not None:
        store.expect_limits("kv")
    copies = [replace(COPY, state_key=("kv", bytes([number]))) for number in range(fit + 1)]
    assert not store.put_many(packed(copies), [1.0] * (fit + 1))
    assert (len(store), store.size) == (0, 0)
    assert store.put_many(packed(copies[:fit]), [1.0] * fit)
    assert store.is_scarce == (fit == capacity)


def test_dropped_fences_push_out_no_promise_and_later_fences_pass_those_that_are_forgotten(monkeypatch):
    monkeypatch.setattr(replica_store, "MAX_PROMISES", 1)
    monkeypatch.setattr(dropped_fences, "GENERATION", 2)
    store = ReplicaStore()
    store.promise(("kv", b"claimed"), Fence(9, "a"))
    fences = [Fence(2**63 - 1, "absurd"), *(Fence(2**40 - number, "a") for number in range(5))]
    for number, fence in enumerate(fences):
        copies = packed(numbered([number], fence=fence))
        store.put_many(copies, [0.0])
        store.drop_many(copies)
    assert [store.promised(copy.state_key) for copy in numbered(range(6))] == [NO_FENCE, NO_FENCE, *fences[2:]]
    assert store.promised(("kv", b"claimed")) == Fence(9, "a")
    assert 2**40 < store.forgotten < 2**41


def test_no_part_is_too_large_although_all_keys_lie_together(monkeypatch):
    def position_of(state_key):
        return 2**50 + int(state_key[1]) ** 3

    monkeypatch.setattr(copy_table, "MAX_PART", 8)
    store = ReplicaStore(position_of=position_of)
    store.put_many(packed(numbered(range(0, 200, 2)), position_of=position_of), [0.0] * 100)
    for copy in numbered(range(1, 200, 2)):
        store.put(copy)
    sizes = []
    position = 0
    while position < END_OF_RING:
        part = store.part_at("kv", position)
        sizes.append(len(part.in_order()))
        position = part.end
    assert (sum(sizes), max(sizes) <= 8, min(sizes) > 0) == (200, True, True)
    assert 1 <= store.count_around("kv", 2**50, 2**50 + 1) <= 8
