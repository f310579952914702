"""Several batches are in flight, without more requests for the same work, and without a key that is forgotten."""

import sys

import pytest
import trio

from swimring.identity import Fence
from swimring.ownership import Progress
from swimring.ownership.rebalancing import lanes, single_transfer
from swimring.ownership.rebalancing.single_transfer import AT_ONCE, LINGER
from swimring.ownership.rebalancing.state_transfer import HEAD_START, OVERDUE_AFTER
from swimring.ownership.rebalancing.transfer_queue import MAX_PAUSE
from swimring.state import CopyFlag, StateCopy
from tests.support.state import ownership_nodes
from tests.support.state.ownership_nodes import JOURNEY, open_nodes

pytestmark = pytest.mark.usefixtures("both_ways")

STATE_KEY = "kv", b"k"


def fill_and_unseat(leaver, *others, keys, state=b"s"):
    """Store copies on ``leaver`` that no parcel takes, for their flag, and take it off the rings."""
    for number in range(keys):
        fields = {"fence": Fence(1, "x"), "sequence": 1, "replicas": 0, "flags": CopyFlag(2)}
        copy = StateCopy(state_key=("kv", b"%d" % number), state=state, **fields)
        leaver.ownership.store.put(copy)
    for one in (leaver, *others):
        one.believe(a=0, **{other.name: 1 for other in others})


def owner_first(nodes):
    return sorted(nodes, key=lambda one: one.rings.owner(*STATE_KEY).name != one.name)


def write(owner, sequence):
    """Write as a key with ``sync=False`` does."""
    copy = StateCopy(state_key=STATE_KEY, fence=Fence(1, owner.name), sequence=sequence, replicas=1, state=b"s")
    owner.ownership.store.put(copy)
    owner.ownership._transfer.touch(STATE_KEY)


@pytest.mark.slow
async def test_six_thousand_keys_move_within_ten_round_trips(autojump_clock, monkeypatch):
    monkeypatch.setattr(ownership_nodes, "JOURNEY", 0.05)
    async with open_nodes("a", "b") as (a, b):
        fill_and_unseat(a, b, keys=6_000)
        with trio.fail_after(1):
            await a.ownership.hand_over(Progress())
        assert (len(b.ownership.store), b.asked["replicate"]) == (6_000, 24)


@pytest.mark.slow
async def test_a_silent_peer_gets_one_lane_of_requests_and_delays_no_other(autojump_clock):
    async with open_nodes("a", "b", "c") as (a, healthy, silent):
        silent.ignores.add("replicate")
        fill_and_unseat(a, healthy, silent, keys=6_000)
        with trio.move_on_after(0.5):
            await a.ownership.hand_over(Progress())
        assert {a.rings.owner(*copy.state_key).name for copy in a.ownership.store} == {silent.name}
        assert silent.asked["replicate"] == lanes.LANE_WIDTH


async def test_the_copies_that_wait_for_a_silent_peer_are_bounded(autojump_clock, monkeypatch):
    monkeypatch.setattr(lanes, "MAX_WAITING", 150_000)
    async with open_nodes("a", "b") as (a, silent):
        silent.ignores.add("offer")
        fill_and_unseat(a, silent, keys=1_000)
        await trio.sleep(5)
        assert AT_ONCE < a.ownership._transfer._singles._in_flight.keys_left <= 2 * AT_ONCE


async def test_a_batch_holds_no_copy_that_the_store_has_dropped(autojump_clock):
    state = bytes(200_000)
    unused = sys.getrefcount(state)
    async with open_nodes("a", "b", bandwidth=200_000) as (a, b):
        fill_and_unseat(a, b, keys=20, state=state)
        await trio.sleep(10)
        for copy in b.ownership.store:
            b.ownership.store.drop(copy.state_key)
        references = sys.getrefcount(state) - unused
        assert 0 < len(a.ownership.store) <= references < 15


async def test_a_batch_stops_when_its_ring_has_changed(autojump_clock):
    async with open_nodes("a", "b", "c", bandwidth=200_000) as (a, b, c):
        fill_and_unseat(a, b, keys=10, state=bytes(200_000))
        await trio.sleep(HEAD_START + 0.5)
        for one in (a, c):
            one.believe(a=0, c=1)
        await trio.sleep(10)
        assert (len(b.ownership.store), len(c.ownership.store)) == (1, 9)


async def test_a_key_that_becomes_due_in_flight_is_sent_afterwards(autojump_clock, monkeypatch):
    monkeypatch.setattr(ownership_nodes, "JOURNEY", 10 * LINGER)
    async with open_nodes("a", "b") as nodes:
        owner, replica = owner_first(nodes)
        write(owner, 1)
        await trio.sleep(25 * LINGER)  # the offer is answered, and the copy is on its way
        write(owner, 2)
        await owner.ownership._transfer.wait_offered()
        assert replica.ownership.store.get(STATE_KEY).sequence == 2


async def test_keys_in_flight_become_overdue(autojump_clock, monkeypatch):
    async with open_nodes("a", "b") as (a, silent):
        silent.ignores.add("offer")
        fill_and_unseat(a, silent, keys=1)
        with trio.move_on_after(OVERDUE_AFTER + 1) as waiting:
            await a.ownership.wait_overdue(overdue=True)
        assert not waiting.cancelled_caught


async def test_the_writes_of_a_round_trip_share_a_batch(autojump_clock, monkeypatch):
    async with open_nodes("a", "b") as (a, b):
        for number in range(200):
            copy = StateCopy(state_key=("kv", b"%d" % number), fence=Fence(1, "a"), sequence=1, replicas=1, state=b"s")
            a.ownership.store.put(copy)
            a.ownership._transfer.touch(copy.state_key)
            await trio.sleep(JOURNEY / 5)
        assert 0 < b.asked["offer"] <= 11


async def test_a_distant_node_that_fails_is_asked_with_growing_pauses(autojump_clock, monkeypatch):
    monkeypatch.setattr(ownership_nodes, "JOURNEY", 2 * LINGER)
    async with open_nodes("a", "b") as (a, b):
        b.fails.add("offer")
        fill_and_unseat(a, b, keys=1)
        await trio.sleep(15 * MAX_PAUSE)
        assert 10 < b.asked["offer"] < 20


@pytest.mark.slow
async def test_writes_share_no_batch_if_none_lingers(autojump_clock, monkeypatch):
    monkeypatch.setattr(single_transfer, "LINGER", 0)
    with pytest.RaisesGroup(AssertionError):
        await test_the_writes_of_a_round_trip_share_a_batch(autojump_clock, monkeypatch)
