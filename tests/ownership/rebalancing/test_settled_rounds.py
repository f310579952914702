"""Rounds of ``settled``, and the claims that they spare, between nodes without gossip."""

from contextlib import asynccontextmanager
from itertools import count

import pytest
import trio

from swimring.codec import decode
from swimring.identity import Fence
from swimring.ownership.peers.client import ask_each
from swimring.ownership.replication import peer_handlers
from swimring.service import StateOptions
from swimring.state import CLOSE, StateCopy
from tests.support.state.ownership_nodes import open_nodes


class Group:
    """Nodes with the same rings. Neither ``asker`` nor ``other`` leads the rounds."""

    def __init__(self, nodes):
        self.nodes = nodes
        self._keys = (str(number).encode() for number in count())
        self.believe()
        leader = nodes[0].rings.owner("kv", "swimring.settled").name
        self.asker, self.other, *_ = (one for one in nodes if one.name != leader)

    def believe(self, *some, **weights):
        for one in some or self.nodes:
            one.believe(**{one.name: 1 for one in self.nodes} | weights)

    def new_key(self, one):
        return "kv", next(key for key in self._keys if one.rings.owner("kv", key).name == one.name)

    def asked(self, cmd):
        return sum(one.asked[cmd] for one in self.nodes)

    async def round(self, one=None):
        return await (one or self.asker).ownership._replicated.rounds.request(["kv"]) is not None

    async def claim(self, *, was_released=True):
        """Return how many members are asked about a new key."""
        before = self.asked("claims")
        await self.asker.ownership._replicated.acquirer.claim(self.new_key(self.asker), 0, was_released=was_released)
        return self.asked("claims") - before


@asynccontextmanager
async def open_group(size=10):
    async with open_nodes(*"abcdefghijkl"[:size]) as nodes:
        yield Group(nodes)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "requests"), [(9, 8), (8, 8 * 7)])
async def test_more_than_eight_members_share_a_round(size, requests, autojump_clock):
    async with open_group(size) as group:
        assert await group.round()
        before = group.asked("settled")
        async with trio.open_nursery() as nursery:
            for one in group.nodes:
                nursery.start_soon(group.round, one)
        assert group.asked("settled") - before == requests


@pytest.mark.slow
async def test_a_round_fails_while_a_copy_is_astray(autojump_clock):
    async with open_group() as group:
        key = group.new_key(group.asker)
        group.asker.fails |= {"offer", "parcel"}
        copy = StateCopy(state_key=key, fence=Fence(1, "a"), sequence=1, replicas=0, state=b"\x01")
        await group.other.answer("replicate", copies=[copy.to_wire()])
        assert not await group.round()
        group.asker.fails.clear()
        assert await group.round()


@pytest.mark.slow
async def test_a_round_waits_for_a_lease_and_for_the_copy_that_it_leaves(autojump_clock):
    class Busy:
        is_repeated = False

        def end_soon(self):
            pass

        def ended(self):
            ownership.store.put(StateCopy(state_key=key, fence=lease.fence, sequence=1, replicas=0, state=b"\x01"))

    async with open_group() as group:
        ownership = group.other.ownership
        key = group.new_key(group.other)
        lease = ownership._replicated.lease_class(key, StateOptions(replicas=0, budget=5), ownership._replicated)
        await ownership._leases.acquire(lease)
        lease.holder = Busy()
        group.believe(**{group.other.name: 0})
        assert await group.round()
        assert not lease.is_held
        assert ownership.store.get(key) is None


@pytest.mark.slow
async def test_a_request_is_not_answered_by_a_round_that_began_before_it(autojump_clock):
    async with open_group() as group, trio.open_nursery() as nursery:
        group.asker.fails.add("settled")  # it is asked again, while the others have answered
        nursery.start_soon(group.round, group.other)
        await trio.sleep(0.5)
        group.believe(group.other, a=2)
        group.asker.fails.clear()
        assert not await group.round()


@pytest.mark.slow
@pytest.mark.parametrize("event", ["nothing", "a ring comes and goes", "revival", "pause"])
async def test_a_round_spares_later_claims_the_search_unless_it_is_void(event, autojump_clock):
    async with open_group() as group:
        group.other.fails.add("settled")
        assert await group.claim() == 9
        if event == "revival":
            group.asker.ownership.on_revived()
        elif event == "pause":
            detector = group.asker.ownership._leases.pauses._detector
            detector.heartbeat(detector._last - 11)
        elif event != "nothing":
            group.believe(group.asker, a=2)
            group.believe(group.asker)
        group.other.fails.clear()
        await trio.sleep(5)
        assert await group.claim() == (3 if event == "nothing" else 9)


@pytest.mark.slow
@pytest.mark.parametrize("event", ["nothing", "a ring comes and goes", "revival"])
async def test_a_round_spares_later_claims_their_first_phase_until_the_ring_changes(event, autojump_clock):
    async with open_group() as group:
        await group.claim()
        await trio.sleep(5)
        if event == "revival":
            group.asker.ownership.on_revived()
        elif event != "nothing":
            group.believe(group.asker, a=2)
            group.believe(group.asker)
        await group.claim(was_released=False)
        requests = [decode(fields) for one in group.nodes for cmd, fields, _ in one.said if cmd == "claims"]
        numbers = {number for request in requests for _, _, number, _ in request["claims"]}
        assert (CLOSE in numbers) == (event != "nothing")


@pytest.mark.slow
async def test_only_claims_repeat_a_failed_round_after_growing_pauses(autojump_clock):
    async with open_group() as group:
        group.other.forgets.add("settled")
        while trio.current_time() < 30:
            await group.claim()
            await trio.sleep(0.4)
        await trio.sleep(20)
        assert group.asked("all_settled") == len([0, 1, 3, 7, 15, 23])


async def test_a_rested_ring_gets_one_round_a_minute_which_delays_no_round_after_a_false_death(autojump_clock):
    async with open_group() as group:
        group.believe(a=2)
        group.other.forgets.add("settled")
        await trio.sleep(60)
        for _ in range(3):
            await group.claim()
            await trio.sleep(10)
        assert group.asked("all_settled") == 1
        group.asker.ownership.on_revived()
        await group.claim()
        assert group.asked("all_settled") == 2


async def test_a_long_walk_does_not_push_the_remembered_holders_out_of_an_answer(monkeypatch, autojump_clock):
    replicas = peer_handlers.DEFAULT_REPLICAS
    monkeypatch.setattr(peer_handlers, "MAX_OTHERS", replicas + 2)
    async with open_group(12) as group:
        await trio.sleep(61)
        group.believe(**dict.fromkeys("ghijkl", 0))
        claimer, former, *_ = group.nodes
        context = former.ownership._context
        context.history.confirm("kv")
        for _ in range(10):
            key = group.new_key(claimer)
            context.store.promise(key, Fence(1, former.name))
            [reply] = await claimer.ownership._replicated.acquirer._requests.ask([former.name], key, 2, None)
            assert {claimer.name, former.name, *reply.others} >= set(context.history.holders(*key, replicas))


async def test_sixty_four_members_are_asked_at_once(autojump_clock):
    began = []

    async def ask(_name):
        began.append(trio.current_time())
        await trio.sleep(1)

    await ask_each([str(number) for number in range(130)], ask)
    assert began == [0] * 64 + [1] * 64 + [2] * 2
