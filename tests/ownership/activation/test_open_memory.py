"""The estimate of the memory of open keys, and the count of references. Both depend on the version of Python."""

import tracemalloc
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from swimring import Service
from swimring.ownership.activation.open_memory import OPEN_KEY_BYTES, OpenMemory, decoded_size
from swimring.state.copy_memory import RESCUE_SHARE


@dataclass
class Line:
    sku: str
    cents: int


STATES = {
    "bytes": lambda: bytes(50_000),
    "objects": lambda: [Line(f"sku-{number}", 1000 + number) for number in range(2_000)],
    "a table": lambda: {1000 + number: str(number) * 50 for number in range(2_000)},
    "nested": lambda: [[Line(f"sku-{number}", 1000 + number) for number in range(60)] for _ in range(60)],
}


@pytest.mark.parametrize("kind", STATES)
def test_the_decoded_size_is_near_the_real_one(kind):
    tracemalloc.start()
    try:
        state = STATES[kind]()
        taken = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0.6 < decoded_size(state) / taken < 1.4


@pytest.mark.parametrize(("durable", "encodings"), [(False, 1), (True, 3)])
def test_a_key_counts_its_encodings_and_a_bounded_decoded_size(durable, encodings):
    owned = Service("pages").own_keys(bytes, durable=durable)
    memory = OpenMemory(2**20, SimpleNamespace(size=0))
    memory.add_key(owned)
    memory.resize(owned, bytes(100_000), before=0, after=10)
    assert memory.size == OPEN_KEY_BYTES + 10 * (encodings + 64)
    memory.remove_key(owned, 10)
    assert memory.size == 0


def test_the_decoding_that_readers_share_counts_once_and_ends_with_the_last_key():
    owned = Service("carts").own_keys(list[Line], replicas=0)
    state = STATES["objects"]()
    raw = owned.form.dump(state)
    memory = OpenMemory(2**30, SimpleNamespace(size=0))
    sizes = []
    for _ in range(2):
        memory.add_key(owned)
        memory.resize(owned, state, before=0, after=len(raw))
        sizes.append(memory.size)
    counted = 2 * sizes[0] - sizes[1]
    owned.form.load(raw)
    tracemalloc.start()
    try:
        owned.form.load(raw, is_shared=True)
        memory.remove_key(owned, len(raw))
        taken = tracemalloc.get_traced_memory()[0]
        memory.remove_key(owned, len(raw))
        left = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0.4 < counted / taken < 1.6
    assert memory.size == 0
    assert left < taken / 10


@pytest.mark.parametrize(("copies", "capacity"), [(0, 1000), (600, 400), (900, 250), (1100, 150), (2000, 0)])
def test_open_keys_get_what_the_copies_leave_and_a_quarter_unless_copies_exceed_the_bound(copies, capacity):
    assert OpenMemory(1000, SimpleNamespace(size=copies)).capacity == capacity


def test_copies_and_open_keys_together_bound_a_rescue():
    memory = OpenMemory(100_000, SimpleNamespace(size=50_000))
    memory.add_key(Service("kv").own_keys(int, replicas=0))
    left = int(RESCUE_SHARE * 100_000) - 50_000 - OPEN_KEY_BYTES
    assert (memory.can_rescue(left), memory.can_rescue(left + 1)) == (True, False)


def test_the_memory_of_keys_is_the_sum_of_their_parts():
    owned = Service("pages").own_keys(bytes, replicas=0)
    memory = OpenMemory(2**30, SimpleNamespace(size=0))
    for keys in range(1, 20):
        memory.add_key(owned)
        memory.resize(owned, bytes(100_000), before=0, after=100)
        assert memory.size == keys * (OPEN_KEY_BYTES + 100 * (1 + 64))
