"""What the tests of hashicorp/serf assert, where no other test of ours does."""

from __future__ import annotations

import dataclasses
import itertools

import pytest
import trio

from swimring.codec import encode
from swimring.identity import NodeId
from swimring.swim import (
    Broadcast,
    Broadcasts,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    Metadata,
    Profile,
    Rumour,
    Status,
)
from swimring.swim.broadcast_queue import REMEMBERED
from tests.support.membership.gossip_nodes import ears_of, open_cluster, record_of, simulated
from tests.support.membership.members import member, membership, rumour

ALIVE, SUSPECT, DEAD, LEFT = Status
LAN = Profile.lan()


def test_a_graceful_leave_is_joined_and_left_and_a_crash_joined_and_failed() -> None:
    for end, told in ((LEFT, MemberLeft), (DEAD, MemberFailed)):
        believes = membership()
        changes = [believes.apply(rumour(status, 5), now=1.0) for status in (ALIVE, end)]
        assert [type(event) for change in changes if change for event in change.events] == [MemberJoined, told]


def test_a_departure_after_the_verdict_reclassifies_a_failure() -> None:
    believes = membership()
    changes = [believes.apply(rumour(status, 5), now=1.0) for status in (ALIVE, DEAD, LEFT)]
    told = [type(event) for change in changes if change for event in change.events]
    assert told == [MemberJoined, MemberFailed, MemberLeft]


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_departures_of_several_generations_stop_circulating(order: tuple[int, ...]) -> None:
    # Two nodes that receive all rumours of each other. Each passes on only those that change its record.
    one, two = membership("one"), membership("two")
    heard = [rumour(LEFT, 5), rumour(ALIVE, 1, generation=2), rumour(LEFT, 1, generation=2)]
    for index, believes in zip(order, (one, two, one), strict=True):
        believes.apply(heard[index], now=1.0)
    for _ in range(50):
        for teller, hearer in ((one, two), (two, one)):
            for each in teller.rumours.take(budget=10_000, limit=4, receiver=hearer.me.name):
                hearer.apply(each, now=2.0)
    assert len(one.rumours) == len(two.rumours) == 0


def test_the_queue_holds_one_rumour_per_member_however_often_it_changes() -> None:
    believes = membership(others=20)
    for incarnation in range(6, 60):
        for other in believes.others:
            believes.apply(Rumour(member=dataclasses.replace(other, incarnation=incarnation)), now=1.0)
    assert len(believes.rumours) == 20


def test_tombstones_of_the_left_are_forgotten_as_those_of_the_dead() -> None:
    believes = membership()
    for name, status in (("left", LEFT), ("dead", DEAD)):
        believes.apply(Rumour(member=member(name, status)), now=1.0)
    assert {each.name for each in believes.forget(now=1.0 + 24 * 3600 + 1)} == {"left", "dead"}
    assert [each.name for each in believes.members] == ["me"]


@pytest.mark.slow
@simulated
async def test_a_member_that_failed_and_is_started_again_comes_back_without_a_join(seed: int) -> None:
    async with open_cluster() as cluster:
        a = await cluster.start("a", profile=Profile.local())
        b = await cluster.start("b", profile=Profile.local(), join=["a"])
        cluster.crash(b)
        await a.wait_sees({"b"}, DEAD)
        again = await cluster.start("b", profile=Profile.local(), generation=2)  # without any records
        await cluster.settle([a, again])
        assert a.recorder.statuses("b") == ["alive", "dead", "alive"] or a.recorder.statuses("b") == [
            "alive", "suspect", "dead", "alive",
        ]  # fmt: skip


@pytest.mark.slow
@simulated
async def test_a_member_that_failed_comes_back_at_another_address(seed: int) -> None:
    async with open_cluster() as cluster:
        a, b, c = await cluster.start_all(3, profile=Profile.local())
        cluster.crash(c)
        await cluster.wait_status([a, b], {"n2"}, DEAD)
        again = await cluster.start("n2", generation=2, host="elsewhere", join=["n0"], profile=Profile.local())
        await cluster.settle([a, b, again])
        assert {record_of(node, "n2").address.host for node in (a, b)} == {"elsewhere"}


@pytest.mark.slow
@simulated
async def test_a_member_that_rejoins_with_other_tags_has_the_new_ones(seed: int) -> None:
    async with open_cluster() as cluster:
        a, b, c = await cluster.start_all(3, profile=LAN)
        await c.gossiper.leave()
        cluster.crash(c)
        await trio.sleep(1)
        again = await cluster.start("n2", generation=2, join=["n0"], metadata=Metadata(tags={"role": "new"}))
        await cluster.settle([a, b, again])
        assert record_of(b, "n2").metadata.tags == {"role": "new"}
        assert [status for status in b.recorder.statuses("n2") if status != "suspect"] == ["alive", "left", "alive"]


# ----------------------------------------------------------------------------------------------------- broadcasts


def said(time: int, payload: object = None) -> Broadcast:
    return Broadcast(time=time, origin=NodeId("bob", 1), name="n", encoded=encode(payload))


def test_an_old_broadcast_is_neither_delivered_nor_passed_on() -> None:
    broadcasts = Broadcasts()
    for time in range(10, 10 + REMEMBERED + 1):
        broadcasts.accept(said(time), members=3)
    while broadcasts.queue:
        broadcasts.queue.take(budget=100_000, limit=1)
    assert not broadcasts.accept(said(5), members=3)
    assert not broadcasts.queue


def test_broadcasts_of_one_time_with_other_payloads_are_delivered_once_each() -> None:
    broadcasts = Broadcasts()
    told = [broadcasts.accept(said(7, payload), members=3) for payload in ("a", "b", "a", "c", "b")]
    assert told == [True, True, False, True, False]
    assert broadcasts.clock.time == 8


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_all_queues_of_broadcasts_drain(order: tuple[int, ...]) -> None:
    # Two nodes that receive all broadcasts of each other. Each passes on only new ones.
    one, two = Broadcasts(), Broadcasts()
    heard = [said(3), said(1), said(3, "other")]
    for index, node in zip(order, (one, two, one), strict=True):
        node.accept(heard[index], members=3)
    for _ in range(20):
        for teller, hearer in ((one, two), (two, one)):
            for each in teller.queue.take(budget=10_000, limit=4):
                hearer.accept(each, members=3)
    assert len(one.queue) == len(two.queue) == 0
    assert one.broadcast_digest == two.broadcast_digest


@pytest.mark.slow
@simulated
async def test_a_restarted_node_gets_no_old_broadcasts_and_can_send_new_ones(seed: int) -> None:
    async with open_cluster() as cluster:
        a, b, c = await cluster.start_all(3, profile=LAN)
        for number in range(5):
            await c.gossiper.broadcast("n", number)
        await trio.sleep(5)
        cluster.crash(c)
        await a.wait_sees({"n2"}, DEAD)
        again = await cluster.start("n2", generation=2, join=["n0"])
        async with ears_of([a, b, again]) as ears:
            await cluster.settle([a, b, again])
            await again.gossiper.broadcast("n", "again")
            await trio.sleep(40)  # and a push-pull
            assert [ears.of(node) for node in (a, b, again)] == [["again"]] * 3
