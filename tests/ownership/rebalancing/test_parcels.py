"""Each case of a copy in a due range, as the folder `rebalancing` names them."""

from dataclasses import replace

import pytest
import trio

from swimring.codec import decode
from swimring.errors import InvalidRequest, Unreachable
from swimring.identity import Fence
from swimring.ownership import Progress
from swimring.ownership.peers.batcher import MAX_BYTES
from swimring.ownership.rebalancing import parcel_sender
from swimring.ownership.rebalancing.lanes import LANE_WIDTH
from swimring.ownership.rebalancing.parcel_receiver import ParcelReply
from swimring.ownership.rebalancing.parcel_sender import FEWEST, PATIENCE, STALLED_AFTER
from swimring.ownership.rebalancing.state_transfer import HEAD_START, OVERDUE_AFTER
from swimring.ownership.rebalancing.transfer_queue import LATER
from swimring.service import Service, StateForm, StateOptions
from swimring.state import MAX_FENCE, CopyFlag, StateCopy, StoredReminder, copy_table
from swimring.state.packed_copies import LARGE
from swimring.swim import Phase
from tests.support.state.ownership_nodes import JOURNEY, PausingHost, member, open_nodes
from tests.support.state.slow_transfers import shrink_parcels

STATE_KEY = "kv", b"k"
COPY = StateCopy(state_key=STATE_KEY, fence=Fence(7, "a"), sequence=1, replicas=0, state=b"\x01", base=0)
ANSWERED = HEAD_START + 1.5 * JOURNEY
"""Seconds after a change of the ring at which the answer to the first parcel is on its way."""


@pytest.fixture(autouse=True)
def _small_parcels(monkeypatch):
    shrink_parcels(monkeypatch)


def held(node):
    return node.ownership.store.get(STATE_KEY)


def fill(node, count, **fields):
    for number in range(count):
        node.ownership.store.put(replace(COPY, state_key=("kv", b"%d" % number), **fields))


def unseat(leaver, *others):
    """Move all keys from ``leaver`` to the others."""
    leaver.believe(**{leaver.name: 1})
    for node in (leaver, *others):
        node.believe(**{leaver.name: 0}, **{other.name: 1 for other in others})


def learn_of_drain(node, leaver):
    record = member(leaver.name, 0)
    draining = replace(record.metadata.serving_state, phase=Phase.DRAINING)
    node.view.members += (replace(record, metadata=record.metadata.with_serving_state(draining)),)
    node.rings.update(node.view.members)
    node.rings.flush()


def owner_first(nodes):
    names = nodes[0].rings.ring("kv").with_nodes({node.name: 1 for node in nodes}).owners(b"k", len(nodes))
    return sorted(nodes, key=lambda node: names.index(node.name))


def own(node):
    return node.ownership.own(*STATE_KEY, StateForm(int, setting="test"), StateOptions())


def sessions(**options):
    return Service("kv").own_keys(int, forget_after=1000, **{"replicas": 0} | options)


# ------------------------------------------------------------------------------------------------------ the named cases


async def test_same_version(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(replace(COPY))
        b.ownership.store.put(replace(COPY))
        unseat(a, b)
        await trio.sleep(1)
        assert (held(a), held(b), b.asked) == (None, COPY, {"parcel": 1})
        assert a.ownership.statistics().handed_off["kept"] == 1


async def test_unknown_key(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        copy = replace(COPY, written=(Fence(6, "c"), 4), answers=b"answers")
        a.ownership.store.put(copy)
        unseat(a, b)
        await trio.sleep(1)
        assert (held(a), held(b), held(b).base, b.asked) == (None, copy, 0, {"parcel": 1})
        assert (a.ownership.store.size, b.ownership.store.size) == (0, copy.cost)
        assert a.ownership.store.promised(STATE_KEY) == copy.fence
        assert b.ownership.stateful.is_set()
        assert a.ownership._transfer.stats.parcels == a.ownership.statistics().copies_sent == 1


async def test_other_ring(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(replace(COPY))
        b.ownership.store.put(replace(COPY))
        a.believe(a=0, b=1)
        b.believe(a=1, b=0)
        await trio.sleep(PATIENCE - 1)
        assert (held(a), held(b), b.asked["offer"]) == (COPY, COPY, 0)
        assert 5 < b.asked["parcel"] < 15
        await trio.sleep(5)
        assert b.asked["offer"] > 0


async def test_other_ring_of_a_node_that_leaves(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(replace(COPY))
        unseat(a, b)
        b.ownership.close()
        await trio.sleep(1)
        assert (held(a), held(b)) == (COPY, None)


async def test_other_ring_stores_nothing_for_a_sender_that_stays(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(replace(COPY))
        a.believe(a=0, b=1)
        b.believe(a=1, b=0)
        await trio.sleep(1)
        assert (held(a), held(b)) == (COPY, None)


@pytest.mark.parametrize("case", ["small", "offered first", "older copy", "unknown sender"])
async def test_leaving_sender(autojump_clock, case):
    copy = replace(COPY, sequence=2)
    if case == "offered first":
        copy = replace(copy, replicas=1, state=bytes(2 * parcel_sender.SMALL_ENTRY))
    async with open_nodes("a", "b", "c") as (a, b, c):
        for node in b, c:
            node.believe(b=0, c=1)
            if case != "unknown sender":
                learn_of_drain(node, a)
        await trio.sleep(1)
        if case == "older copy":
            b.ownership.store.put(replace(COPY))
        a.ownership.store.put(copy)
        a.believe(a=0, b=1)
        with trio.move_on_after(HEAD_START + 0.5):
            await a.ownership.hand_over(Progress())
        assert (held(a), held(b)) == (copy, copy), "stored, but not confirmed"
        b.ignores |= {"parcel", "offer", "replicate"}  # as if the sender had ended
        await trio.sleep(LATER + 1)
        assert (held(b), held(c)) == (None, copy)


async def test_stand_in(autojump_clock):
    async with open_nodes("a", "b", "c") as (a, *others):
        owner, behind = owner_first(others)
        for node in others:
            node.believe(b=1, c=1)
            learn_of_drain(node, a)
        a.ownership.store.put(replace(COPY))
        a.believe(a=0, **{behind.name: 1})
        with trio.move_on_after(1):
            await a.ownership.hand_over(Progress())
        assert (held(a), held(behind), behind.asked["parcel"]) == (None, COPY, 1)
        await trio.sleep(LATER + 1)
        assert (held(behind), held(owner)) == (None, COPY)


async def test_silence(autojump_clock):
    async def fail(name, _out):
        await trio.sleep(JOURNEY)
        raise Unreachable("no route", owner=name)

    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(replace(COPY))
        a.request_at = fail
        unseat(a, b)
        await trio.sleep(3)
        assert (held(a), a.ownership.statistics().keys_left) == (COPY, 1)
        del a.request_at
        await trio.sleep(3)
        assert (held(a), held(b), b.asked) == (None, COPY, {"parcel": 1})


async def test_changed_ring(autojump_clock):
    async def change_with_the_answer(name, out):
        del a.request_at
        answer = await a.request_at(name, out)
        a.believe(a=1, b=0)
        a.believe(a=0, b=1)  # meanwhile, this node may have confirmed the copy of the other one
        b.ownership.store.drop(STATE_KEY)
        return answer

    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(replace(COPY))
        a.request_at = change_with_the_answer
        unseat(a, b)
        await trio.sleep(1)
        assert (held(a), held(b)) == (None, COPY)


async def test_changed_ring_of_a_parcel_whose_own_keepers_stay(autojump_clock):
    async with open_nodes("a", "b", "c") as (a, *others):
        owner, other = owner_first(others)
        a.ownership.store.put(replace(COPY))
        owner.ignores.add("parcel")
        unseat(a, owner, other)
        await trio.sleep(1)
        owner.ignores.clear()
        a.believe(a=0, **{owner.name: 1})
        await trio.sleep(1)
        assert (held(a), held(owner)) == (None, COPY)


@pytest.mark.parametrize(
    "fields",
    [
        {"state": b"", "flags": CopyFlag.DELETED},
        {"reminders": (StoredReminder(name="r", due=1e12),)},
        {"state": bytes(LARGE)},
        {"sequence": 2**32},
        {"fence": Fence(7, "ä" * 128)},
    ],
    ids=["tombstone", "reminder", "large", "high sequence", "long name"],
)
async def test_not_plain(autojump_clock, fields):
    async with open_nodes("a", "b") as (a, b):
        copy = replace(COPY, **fields)
        a.ownership.store.put(copy)
        unseat(a, b)
        await trio.sleep(1)
        assert (held(a), held(b).version, held(b).cost, b.asked["parcel"]) == (None, copy.version, copy.cost, 0)


@pytest.mark.parametrize(("count", "parcels"), [(FEWEST - 1, 0), (FEWEST, 1)])
async def test_few_keys(autojump_clock, monkeypatch, count, parcels):
    monkeypatch.setattr(parcel_sender, "FEWEST", FEWEST)
    async with open_nodes("a", "b") as (a, b):
        fill(a, count)
        unseat(a, b)
        await trio.sleep(1)
        assert (len(a.ownership.store), len(b.ownership.store), b.asked["parcel"]) == (0, count, parcels)


async def test_earlier_release_that_has_replaced_a_member(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(replace(COPY))
        b.forgets.add("parcel")
        unseat(a, b)
        await trio.sleep(1)
        assert (held(a), held(b), b.asked["parcel"]) == (None, COPY, 1)


@pytest.mark.parametrize("sequence", [0, 2])
async def test_other_version(autojump_clock, sequence):
    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(replace(COPY))
        b.ownership.store.put(replace(COPY, sequence=sequence))
        unseat(a, b)
        await trio.sleep(1)
        assert (held(a), held(b).sequence, b.asked["offer"]) == (None, max(1, sequence), 1)


async def test_later_promise(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        fill(a, 3)
        a.ownership.store.put(replace(COPY))
        b.ownership.store.promise(STATE_KEY, Fence(MAX_FENCE, "c"))
        unseat(a, b)
        await trio.sleep(1)
        assert (held(a), held(b), len(a.ownership.store), len(b.ownership.store)) == (COPY, None, 1, 3)


async def test_a_promise_of_the_copy_s_own_fence_is_no_hard_case(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(replace(COPY))
        b.ownership.store.promise(STATE_KEY, COPY.fence)
        unseat(a, b)
        await trio.sleep(1)
        assert (held(b), b.asked, b.ownership.store.has_promise(STATE_KEY)) == (COPY, {"parcel": 1}, False)


async def test_later_promise_of_a_copy_that_was_dropped_in_a_parcel(autojump_clock):
    async with open_nodes("a", "b", "c") as (a, b, stale):
        a.ownership.store.put(replace(COPY))
        unseat(a, b)
        await trio.sleep(1)
        a.believe(a=1, c=0)
        a.fails.add("offer")  # or it would claim the key
        stale.ownership.store.put(replace(COPY, fence=Fence(6, "z")))
        unseat(stale, a)
        await trio.sleep(1)
        assert (held(a), a.asked["parcel"]) == (None, 1)


async def test_open_key_where_it_would_be_stored(autojump_clock):
    async with open_nodes("a", "b") as (a, b), trio.open_nursery() as nursery:
        b.believe(b=1)
        await trio.sleep(100)
        a.fails |= {"claim", "claims"}
        a.ownership.store.put(replace(COPY))
        b.fails.add("offer")
        unseat(a, b)
        nursery.start_soon(own(b).__aenter__)
        await trio.sleep(1)
        assert (b.ownership.statistics().scopes, held(a), held(b)) == (1, COPY, None)
        nursery.cancel_scope.cancel()


async def test_open_key_where_it_would_be_dropped(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(replace(COPY))
        unseat(a, b)
        await trio.sleep(ANSWERED)
        a.ownership._context.leases[STATE_KEY] = None  # stands for a lease that is closing
        await trio.sleep(2 * JOURNEY)
        del a.ownership._context.leases[STATE_KEY]
        assert (held(a), held(b), a.ownership._transfer.is_settled(STATE_KEY)) == (COPY, COPY, False)


async def test_full_node(autojump_clock):
    hosts = {"a": PausingHost(), "b": PausingHost()}
    async with open_nodes("a", "b", states=[sessions(memory=5 * COPY.cost)], hosts=hosts) as (a, b):
        b.ownership.store.put(replace(COPY))
        fill(a, 5)
        unseat(a, b)
        await trio.sleep(1)
        assert (len(a.ownership.store), len(b.ownership.store), b.asked["parcel"]) == (1, 5, 1)


async def test_changed_copy(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(replace(COPY))
        unseat(a, b)
        await trio.sleep(ANSWERED)
        a.ownership.store.put(replace(COPY, sequence=2))
        await trio.sleep(1)
        assert (held(a), held(b).sequence) == (None, 2)


# ------------------------------------------------------------------------------------------------------------- replicas


@pytest.mark.parametrize("drains", [False, True])
async def test_a_copy_stays_until_each_replica_has_confirmed_it(autojump_clock, drains):
    async with open_nodes("a", "b", "c") as (a, *others):
        owner, replica = owner_first(others)
        a.ownership.store.put(replace(COPY, replicas=1))
        replica.ownership.store.promise(STATE_KEY, Fence(MAX_FENCE, "d"))
        unseat(a, owner, replica)
        if drains:
            a.ownership._transfer.drain()
        await trio.sleep(0.5)
        assert [held(node) is not None for node in (a, owner, replica)] == [True, True, False]


async def test_a_drain_brings_a_copy_to_the_replica_while_the_owner_is_silent(autojump_clock):
    async with open_nodes("a", "b", "c") as (a, *others):
        owner, replica = owner_first(others)
        a.ownership.store.put(replace(COPY, replicas=1))
        owner.ignores |= {"parcel", "offer"}
        unseat(a, owner, replica)
        with trio.move_on_after(1):
            await a.ownership.hand_over(Progress())
        assert [held(node) is not None for node in (a, owner, replica)] == [True, False, True]


async def test_an_owner_brings_a_copy_to_one_replica_while_the_other_is_silent(autojump_clock):
    async with open_nodes("a", "b", "c") as nodes:
        owner, silent, last = owner_first(nodes)
        owner.ownership.store.put(replace(COPY, replicas=2))
        silent.ignores |= {"parcel", "offer"}
        owner.believe(**{owner.name: 1})
        owner.believe(a=1, b=1, c=1)
        await trio.sleep(1)
        assert (held(last) is not None, owner.ownership._transfer.is_settled(STATE_KEY)) == (True, False)


async def test_a_replica_gets_no_version_that_the_owner_has_not_confirmed(autojump_clock):
    async with open_nodes("a", "b", "c") as (a, *others):
        owner, replica = owner_first(others)
        unseat(a, owner, replica)
        await trio.sleep(1)
        a.ownership.store.put(replace(COPY, replicas=1))
        owner.ownership.store.put(replace(COPY, replicas=1, sequence=2))
        a.ownership._transfer._parcels.add("kv", [(0, 2**64)])
        await trio.sleep(1)
        assert (owner.asked["parcel"], held(replica)) == (1, None)


async def test_an_owner_brings_a_copy_from_a_replica_to_the_other_replicas(autojump_clock):
    async with open_nodes("a", "b", "c") as nodes:
        owner, replica, last = owner_first(nodes)
        replica.ownership.store.put(replace(COPY, replicas=2))
        replica.believe(**{replica.name: 1})
        replica.believe(a=1, b=1, c=1)
        await trio.sleep(HEAD_START + LATER / 2)
        assert (held(owner) is not None, held(last)) == (True, None)
        await trio.sleep(LATER)
        assert held(last) is not None


async def test_larger_copies_with_replicas_are_offered_and_only_the_missing_ones_are_sent(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        fill(a, 10, replicas=1, state=bytes(500))
        b.believe(b=1)
        await trio.sleep(1)
        fill(b, 7, replicas=1, state=bytes(500))
        a.believe(a=0, b=1)
        await trio.sleep(1)
        assert (len(a.ownership.store), len(b.ownership.store), b.asked) == (0, 10, {"parcel": 2})
        assert a.ownership.statistics().bytes_sent < 4 * 500 + 10 * 50


async def test_keys_with_different_numbers_of_replicas_get_their_own_keepers(autojump_clock):
    async with open_nodes("a", "b", "c") as (a, b, c):
        fill(a, 20, replicas=1)
        fill(a, 10, replicas=0, sequence=2)
        unseat(a, b, c)
        await trio.sleep(0.5)
        assert [len(a.ownership.store), len(b.ownership.store) + len(c.ownership.store)] == [0, 30]
        assert set(b.asked + c.asked) == {"parcel"}


# ----------------------------------------------------------------------------------------------------------------- ages


@pytest.mark.parametrize(("known", "expected"), [(None, 100), (500, 100), (101, 101), (50, 50)])
async def test_the_last_use_of_a_key_travels_between_clocks(autojump_clock, known, expected):
    hosts = {"a": PausingHost(), "b": PausingHost()}
    hosts["a"].paused = 5_000
    hosts["b"].paused = 70_000
    async with open_nodes("a", "b", hosts=hosts, states=[sessions()]) as (a, b):
        a.ownership.store.put(replace(COPY, used_at=5_000 - 100))
        if known is not None:
            b.ownership.store.put(replace(COPY, used_at=70_000 - known))
        unseat(a, b)
        await trio.sleep(1)
        assert (held(a), b.asked) == (None, {"parcel": 1})
        assert held(b).used_at == pytest.approx(70_000 - expected, abs=0.1)
        assert [use.size for use in a.ownership.store.memory_uses] == [0, 0]
        assert [use.size for use in b.ownership.store.memory_uses] == [COPY.cost] * 2
        list(b.ownership.store.drop_ended(now=70_000 + 1_250 - expected + 1))
        assert held(b) is None


async def test_a_key_that_has_ended_does_not_move(autojump_clock):
    hosts = {"a": PausingHost(), "b": PausingHost()}
    hosts["a"].paused = 5_000
    async with open_nodes("a", "b", hosts=hosts, states=[sessions()]) as (a, b):
        a.ownership.store.put(replace(COPY, used_at=5_000 - 1_130))
        unseat(a, b)
        await trio.sleep(1)
        assert (held(a), b.asked, a.ownership.statistics().keys_left) == (COPY, {}, 0)


# ------------------------------------------------------------------------------------------------- progress, and bounds


async def test_copies_in_a_parcel_are_unsettled_and_become_overdue(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(replace(COPY))
        b.ignores.add("parcel")
        unseat(a, b)
        transfer = a.ownership._transfer
        for wait in transfer.wait_settled, transfer.wait_offered, transfer.wait_done:
            with trio.move_on_after(1) as waiting:
                await trio.sleep(0.5)
                await wait()
            assert waiting.cancelled_caught, wait
        assert not transfer.is_settled(STATE_KEY)
        assert transfer.is_overdue(now=OVERDUE_AFTER + 1)


async def test_copies_in_a_range_that_is_due_later_are_unsettled(autojump_clock):
    async with open_nodes("a", "b") as (a, _):
        a.ownership.store.put(replace(COPY))
        a.believe(a=0, b=1)
        transfer = a.ownership._transfer
        await trio.sleep(HEAD_START / 2)
        assert (transfer.is_settled(STATE_KEY), transfer.keys_left) == (False, 1)


async def test_a_late_drain_puts_off_keys_that_stay_unsettled_and_move_afterwards(autojump_clock):
    async with open_nodes("a", "b") as (a, b):
        fill(a, 3)
        a.ownership.store.put(replace(COPY))
        unseat(a, b)
        transfer = a.ownership._transfer
        with transfer.to_owners_only(skip=STATE_KEY.__eq__):
            await trio.sleep(3)
            assert (list(a.ownership.store), transfer.is_settled(STATE_KEY)) == ([COPY], False)
        await trio.sleep(3)
        assert held(b) == COPY


async def test_a_late_drain_does_not_wait_for_a_silent_replica(autojump_clock):
    async with open_nodes("a", "b", "c") as (a, *others):
        owner, replica = owner_first(others)
        a.ownership.store.put(replace(COPY, replicas=1))
        replica.ignores.add("parcel")
        unseat(a, owner, replica)
        await trio.sleep(1)
        with a.ownership._transfer.to_owners_only(skip=lambda _state_key: False):
            await trio.sleep(1)
            assert held(a) is None


async def test_a_silent_peer_gets_one_lane_of_parcels_and_delays_no_other(autojump_clock, monkeypatch):
    monkeypatch.setattr(parcel_sender, "PARCEL", 4)
    monkeypatch.setattr(copy_table, "MAX_PART", 8)
    async with open_nodes("a", "b", "c") as (a, healthy, silent):
        silent.ignores.add("parcel")
        fill(a, 80)
        unseat(a, healthy, silent)
        await trio.sleep(1)
        assert {a.rings.owner(*copy.state_key).name for copy in a.ownership.store} == {silent.name}
        assert silent.asked["parcel"] == LANE_WIDTH
        assert healthy.asked["parcel"] == -(-len(healthy.ownership.store) // 4), "all but the last parcel are full"


async def test_a_silent_peer_does_not_keep_the_places_of_all_parcels(autojump_clock):
    with pytest.MonkeyPatch.context() as patch:
        shrink_parcels(patch, most=4)
        patch.setattr(parcel_sender, "MAX_MOVING", 16)
        patch.setattr(copy_table, "MAX_PART", 8)
        async with open_nodes("a", "b", "c") as (a, healthy, silent):
            silent.ignores.add("parcel")
            fill(a, 80)
            unseat(a, healthy, silent)
            await trio.sleep(STALLED_AFTER)
            assert a.ownership._transfer._parcels._due.is_in_lap, "the loop waits for places"
            await trio.sleep(3 * STALLED_AFTER)
            assert {a.rings.owner(*copy.state_key).name for copy in a.ownership.store} == {silent.name}


async def test_parcels_fit_into_a_message_and_respect_the_bandwidth(autojump_clock):
    async with open_nodes("a", "b", bandwidth=100_000) as (a, b):
        fill(a, 300, state=bytes(1000))
        unseat(a, b)
        await a.ownership.hand_over(Progress())
        assert len(b.ownership.store) == 300
        assert max(len(fields) for _, fields, _ in b.said) < MAX_BYTES
        assert a.ownership.statistics().bytes_sent == pytest.approx(sum(len(said[1]) for said in b.said), rel=0.01)
        assert trio.current_time() > 1.5


async def test_an_observer_sees_each_copy_of_a_parcel_until_it_ends_itself(autojump_clock):
    def see_two(before, after):
        seen.append((before, after))
        if len(seen) == 2:
            b.ownership.store.unobserve(see_two)

    async with open_nodes("a", "b") as (a, b):
        fill(a, 3)
        dropped = []
        seen = []
        a.ownership.store.observe(lambda before, after: dropped.append((after, before)))
        b.ownership.store.observe(see_two)
        unseat(a, b)
        await trio.sleep(1)
        assert (len(dropped), seen) == (3, dropped[:2])


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        {"keys": [b"0", b"other"]},
        {"ages": b"\xff" * 16},
        {"ages": b"\xc0" + bytes(15)},
        {"ages": bytes(8)},
        {"service": "s" * 200},
        {"keys": [b"%d" % number for number in range(1025)]},
    ],
    ids=["position", "no number", "negative age", "few ages", "service", "many keys"],
)
async def test_a_malformed_parcel_is_refused_as_a_whole(autojump_clock, change):
    async with open_nodes("a", "b", "c") as (a, b, c):
        fill(a, 2)
        unseat(a, b)
        await trio.sleep(1)
        [(_, fields, _)] = b.said
        c.believe(c=1)
        try:
            await c.answer("parcel", **decode(fields) | change)
        except InvalidRequest:
            await c.answer("parcel", **decode(fields))
        assert sorted(copy.state_key[1] for copy in c.ownership.store) == [b"0", b"1"]


def test_the_answers_keep_their_codes_on_the_wire():
    assert [ParcelReply(code).name for code in range(5)] == ["KEPT", "WANTS", "SINGLY", "ELSEWHERE", "BROUGHT"]


@pytest.mark.parametrize("answer", [None, b"", b"\x00\x00", b"\x01", b"\x63", [0]])
async def test_a_malformed_answer_confirms_nothing(autojump_clock, answer):
    async def reply(name, out):
        del a.request_at
        await trio.sleep(JOURNEY)
        return answer

    async with open_nodes("a", "b") as (a, b):
        a.ownership.store.put(replace(COPY))
        a.request_at = reply
        unseat(a, b)
        await trio.sleep(1)
        assert (held(a), held(b), b.asked["offer"]) == (None, COPY, 1)
