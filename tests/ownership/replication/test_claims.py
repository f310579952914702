"""Claims of many keys share messages, and each gets the answer it would get alone."""

from __future__ import annotations

from dataclasses import replace
from string import ascii_lowercase
from typing import TYPE_CHECKING, Any

import pytest
import trio
import trio.testing

from swimring.codec import decode, encode
from swimring.errors import InvalidRequest
from swimring.identity import Fence
from swimring.ownership.peers.batcher import MAX_BYTES
from swimring.ownership.replication.claim_requests import ASK_ALONE, REFUSED
from swimring.rpc import OutgoingCall
from swimring.service import Endpoint, Request, Service, StateForm, StateOptions
from swimring.state import StateCopy
from swimring.swim import ServingState
from tests.support.state.ownership_nodes import JOURNEY, One, member, open_nodes

if TYPE_CHECKING:
    from collections.abc import Sequence

KEYS = [f"k{number}" for number in range(100)]
FORM = StateForm(bytes, setting="test")


class Held:
    """Keys that one node owns until the test ends, with their fences and states."""

    def __init__(self, one: One, *, lingers: float = 0.0) -> None:
        self.fences: dict[str, Fence] = {}
        self.states: dict[str, bytes | None] = {}
        self.opened: dict[str, float] = {}
        self._one = one
        self._lingers = lingers

    async def hold(self, key: str) -> None:
        async with self._one.ownership.own("kv", key, FORM, StateOptions(budget=5.0)) as own:
            self.opened[key] = trio.current_time()
            self.states[key] = await own.restore()
            self.fences[key] = own.fence
            await own.checkpoint(f"{key} of {self._one.name}".encode())
            try:
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(shield=True):
                    await trio.sleep(self._lingers)

    def hold_all(self, nursery: trio.Nursery, keys: Sequence[str]) -> None:
        for key in keys:
            nursery.start_soon(self.hold, key)


async def test_keys_that_are_opened_together_share_messages(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes("a", "b", "c") as (a, b, c), trio.open_nursery() as nursery:
        for one in (a, b, c):
            one.believe(a=1, b=0, c=0)
        held = Held(a)
        held.hold_all(nursery, KEYS)
        await trio.sleep(1)
        assert len(held.fences) == len(KEYS)
        # Two phases, each with one message for the first key and one for all others.
        assert b.asked["claims"] <= 4
        assert b.asked["claim"] == 0
        nursery.cancel_scope.cancel()


async def test_keys_that_move_open_after_the_last_owner_has_closed_them_with_its_state(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes("a", "b") as (a, b), trio.open_nursery() as nursery:
        for one in (a, b):
            one.believe(a=1, b=0)
        before, after = Held(a, lingers=2.0), Held(b)
        before.hold_all(nursery, KEYS)
        await trio.sleep(1)
        after.hold_all(nursery, KEYS)
        began = trio.current_time()
        for one in (a, b):
            one.believe(a=0, b=1)
        await trio.sleep(5)
        assert after.states == {key: f"{key} of a".encode() for key in KEYS}
        assert all(after.fences[key] > before.fences[key] for key in KEYS)
        assert min(after.opened.values()) >= began + 2.0  # no key opens while its block still runs
        assert a.asked["claim"] == len(KEYS)  # each open block needs a request of its own
        nursery.cancel_scope.cancel()


async def test_keys_in_which_nothing_runs_share_messages_when_they_move(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes("a", "b") as (a, b), trio.open_nursery() as nursery:
        for one in (a, b):
            one.believe(a=1, b=0)
        before, after = Held(a), Held(b)
        before.hold_all(nursery, KEYS)
        await trio.sleep(1)
        for one in (a, b):
            one.believe(a=0, b=1)
        await trio.testing.wait_all_tasks_blocked()
        after.hold_all(nursery, KEYS)
        began = trio.current_time()
        await trio.sleep(5)
        assert after.states == {key: f"{key} of a".encode() for key in KEYS}
        assert max(after.opened.values()) < began + 12 * JOURNEY
        assert a.asked["claims"] <= 4
        nursery.cancel_scope.cancel()


async def test_a_peer_that_cannot_answer_claims_together_gets_them_one_by_one(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes("a", "b") as (a, b), trio.open_nursery() as nursery:
        for one in (a, b):
            one.believe(a=1, b=0)
        b.fails = {"claims"}
        b.ownership.store.put(
            StateCopy(state_key=("kv", b"k1"), fence=Fence(7, "x"), sequence=1, replicas=0, state=encode(b"kept"))
        )
        held = Held(a)
        held.hold_all(nursery, KEYS[:3])
        await trio.sleep(1)
        assert held.states == {"k0": None, "k1": b"kept", "k2": None}
        nursery.cancel_scope.cancel()


async def test_a_refused_claim_is_repeated_until_the_rings_agree(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes("a", "b") as (a, b), trio.open_nursery() as nursery:
        a.believe(a=1, b=0)
        b.believe(a=0, b=1)
        held = Held(a)
        held.hold_all(nursery, KEYS)
        await trio.sleep(3)
        assert held.fences == {}
        assert 0 < b.asked["claims"] < 20  # together, after growing pauses
        b.believe(a=1, b=0)
        await trio.sleep(2)
        assert len(held.fences) == len(KEYS)
        nursery.cancel_scope.cancel()


async def test_a_claim_does_not_wait_for_members_that_are_gone(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes("a", "b", "c") as (a, b, c), trio.open_nursery() as nursery:
        a.believe(a=1, b=0, c=0)
        for one in (b, c):
            one.believe(a=0, b=1, c=1)  # they refuse the claims
        held = Held(a)
        held.hold_all(nursery, KEYS)
        await trio.sleep(3)
        assert held.fences == {}
        a.believe(a=1)
        await trio.sleep(2)
        assert len(held.fences) == len(KEYS)
        nursery.cancel_scope.cancel()


# ------------------------------------------------------------------------------------------------------- one answer


async def claims(one: One, peer: str, *entries: list[Any]) -> list[Any]:
    (endpoint,) = (found for found in one.service.endpoints if found.cmd == "claims")
    assert isinstance(endpoint, Endpoint)
    answer: list[Any] = await endpoint(Request(node=None, peer=peer), claims=list(entries), records=[])  # type: ignore[arg-type]
    return answer


FAR = ("k4", b"old")
"""A key and its state, on a node where no remembered ring leads."""


def far_copy() -> StateCopy:
    return StateCopy(
        state_key=("kv", FAR[0].encode()), fence=Fence(1, "gone"), sequence=1, replicas=0, state=encode(FAR[1])
    )


def keep_far(one: One) -> None:
    one.ownership.store.put(far_copy())


async def bring_far(asker: One, name: str) -> None:
    """Store the copy on that node, which then offers it to the nodes that should hold it."""
    fields = {"copies": [far_copy().to_wire()]}
    await asker.request_at(name, OutgoingCall("swimring", "replicate", None, fields, idempotent=True))


def around_far(nodes: Sequence[One]) -> tuple[list[One], list[One]]:
    """Return the nodes that a claim of the key asks, its owner first, and all others."""
    by_name = {one.name: one for one in nodes}
    near = nodes[0].rings.ring("kv").owners(FAR[0].encode(), 4)
    return [by_name[name] for name in near], [by_name[name] for name in sorted(by_name.keys() - {*near})]


async def test_a_key_counts_as_new_only_after_all_members_were_asked(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes(*ascii_lowercase[:9]) as nodes, trio.open_nursery() as nursery:
        (owner, *_near), far = around_far(nodes)
        for one in far:
            keep_far(one)
        held = Held(owner)
        nursery.start_soon(held.hold, FAR[0])
        await trio.sleep(1)
        assert held.states == {FAR[0]: FAR[1]}
        nursery.cancel_scope.cancel()


async def test_a_copy_below_a_promised_fence_counts_as_newest_only_after_all_members_were_asked(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes(*ascii_lowercase[:9]) as nodes, trio.open_nursery() as nursery:
        (owner, replica, *_near), far = around_far(nodes)
        place = ("kv", FAR[0].encode())
        older = StateCopy(state_key=place, fence=Fence(1, "gone"), sequence=9, replicas=0, state=encode(b"older"))
        replica.ownership.store.put(older)
        replica.ownership.store.promise(place, Fence(2, "late"))  # an owner that has left, whose replica is not asked
        newer = StateCopy(state_key=place, fence=Fence(2, "late"), sequence=1, replicas=0, state=encode(FAR[1]))
        far[0].ownership.store.put(newer)
        held = Held(owner)
        nursery.start_soon(held.hold, FAR[0])
        await trio.sleep(1)
        assert held.states == {FAR[0]: FAR[1]}
        nursery.cancel_scope.cancel()


async def test_after_a_partition_all_members_are_asked_even_if_an_older_copy_was_found(
    autojump_clock: trio.testing.MockClock,
) -> None:
    all_names = ascii_lowercase[:9]
    async with open_nodes(*all_names) as nodes, trio.open_nursery() as nursery:
        (owner, *_near), far = around_far(nodes)
        place = ("kv", FAR[0].encode())
        keep_far(owner)
        owner.believe(**dict.fromkeys(set(all_names) - {far[0].name}, 1))
        await trio.sleep(65)
        newer = StateCopy(state_key=place, fence=Fence(2, "late"), sequence=1, replicas=0, state=encode(b"newer"))
        far[0].ownership.store.put(newer)
        stateful = member(far[0].name, 1)
        stateful = replace(stateful, metadata=stateful.metadata.with_serving_state(ServingState(stateful=True)))
        owner.rings.update((*owner.view.members, stateful))
        owner.rings.flush()
        held = Held(owner)
        nursery.start_soon(held.hold, FAR[0])
        await trio.sleep(1)
        assert held.states == {FAR[0]: b"newer"}
        nursery.cancel_scope.cancel()


async def test_a_named_holder_is_asked_even_if_the_claimer_did_not_have_it_as_a_member(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes("a", "m", "z") as (a, m, z), trio.open_nursery() as nursery:
        for one in (a, m):
            one.believe(a=0, m=1)
        z.believe(a=0, z=1)
        before, after = Held(m, lingers=2.0), Held(z)
        nursery.start_soon(before.hold, "k")
        await trio.sleep(5)
        assert before.states == {"k": None}
        z.believe(a=1, z=1)  # both have just joined
        z.view.listens = True
        for one in (a, m):
            one.believe(a=0, m=0, z=1)
        z.believe(a=0, z=1)
        began = trio.current_time()
        after.hold_all(nursery, ["k"])
        await trio.sleep(5)
        assert after.states == {"k": b"k of m"}
        assert after.opened["k"] >= began + 2.0
        assert set(z.rings.snapshot.members) == {"a", "m", "z"}
        nursery.cancel_scope.cancel()


async def test_a_key_that_was_opened_as_new_and_only_read_is_replaced_by_a_copy_that_appears(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes(*ascii_lowercase[:9]) as nodes, trio.open_nursery() as nursery:
        (owner, *_near), far = around_far(nodes)
        await trio.sleep(60)
        states: list[bytes | None] = []

        async def read_for_ever() -> None:
            while True:
                async with owner.ownership.own("kv", FAR[0], FORM, StateOptions()) as own:
                    states.append(await own.restore())
                    await trio.sleep_forever()

        nursery.start_soon(read_for_ever)
        await trio.sleep(1)
        assert states == [None]
        await bring_far(owner, far[0].name)
        await trio.sleep(5)
        assert states == [None, FAR[1]]
        assert far[0].ownership.store.get(("kv", FAR[0].encode())) is None  # so this node can leave
        nursery.cancel_scope.cancel()


async def test_a_key_that_was_opened_as_new_and_checkpointed_keeps_its_state(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes(*ascii_lowercase[:9]) as nodes, trio.open_nursery() as nursery:
        (owner, *_near), far = around_far(nodes)
        await trio.sleep(60)
        held = Held(owner)
        nursery.start_soon(held.hold, FAR[0])
        await trio.sleep(1)
        fence = held.fences[FAR[0]]
        await bring_far(owner, far[0].name)
        await trio.sleep(5)
        assert [one.fence for one in owner.ownership.open_keys()] == [fence]
        assert far[0].ownership.store.get(("kv", FAR[0].encode())) is None
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("bringing", [False, True])
async def test_with_all_rings_of_the_last_minute_only_members_with_overdue_transfers_are_asked_as_well(
    autojump_clock: trio.testing.MockClock, *, bringing: bool
) -> None:
    all_names = ascii_lowercase[:9]
    async with open_nodes(*all_names) as nodes, trio.open_nursery() as nursery:
        (owner, *_near), far = around_far(nodes)
        keep_far(far[0])
        await trio.sleep(60)
        if bringing:
            for one in nodes:
                one.bringing = (far[0].name,)
                one.believe(**dict.fromkeys(all_names, 1))
        held = Held(owner)
        nursery.start_soon(held.hold, FAR[0])
        await trio.sleep(1)
        assert held.states == {FAR[0]: FAR[1] if bringing else None}
        assert sum(one.asked["claims"] > 0 for one in nodes) == (4 if bringing else 3)
        nursery.cancel_scope.cancel()


async def test_a_member_whose_handler_fails_does_not_count_as_holding_nothing(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes("a", "b") as (a, b), trio.open_nursery() as nursery:
        for one in (a, b):
            one.believe(a=1, b=0)
        keep_far(b)
        b.fails = {"claim", "claims"}
        held = Held(a)
        nursery.start_soon(held.hold, FAR[0])
        await trio.sleep(10)
        assert not held.states
        b.fails.clear()
        await trio.sleep(5)
        assert held.states == {FAR[0]: FAR[1]}
        nursery.cancel_scope.cancel()


async def test_the_sender_of_a_hint_is_asked_for_its_copy_whatever_the_rings_say(
    autojump_clock: trio.testing.MockClock,
) -> None:
    all_names = ascii_lowercase[:9]
    async with open_nodes(*all_names) as nodes:
        (owner, *_near), far = around_far(nodes)
        await trio.sleep(60)
        keep_far(far[0])
        service: Service = Service("kv")
        service.own_keys(bytes, replicas=0)
        owner.ownership.serve(service.owned)
        (inherit,) = (one for one in owner.service.endpoints if one.cmd == "inherit")
        assert isinstance(inherit, Endpoint)
        await inherit(Request(node=None, peer=far[0].name), keys=[["kv", FAR[0]]], records=[])  # type: ignore[arg-type]
        await trio.sleep(1)
        copy = owner.ownership.store.get(("kv", FAR[0].encode()))
        assert copy is not None
        assert copy.state == encode(FAR[1])


async def test_each_claim_of_a_message_has_its_own_answer() -> None:
    async with open_nodes("a", "b") as (a, _b):
        ring = a.rings.ring("kv")
        mine = next(key.encode() for key in KEYS if ring.lookup(key) == "a")
        theirs, other = [key.encode() for key in KEYS if ring.lookup(key) == "b"][:2]
        a.ownership.store.put(
            StateCopy(state_key=("kv", other), fence=Fence(7, "x"), sequence=2, replicas=1, state=b"s")
        )
        entries = [["kv", theirs, 9, None], ["kv", mine, 9, None], ["kv", other, 9, [7, "x", 1]]]
        answers, records = await claims(a, "b", *entries)
        assert answers[0] == [0, None, []]
        assert answers[1] == REFUSED
        assert answers[2] == [7, ["kv", other, 7, "x", 2, 1, b"s"], ["x"]]
        assert {record[0] for record in records} == {"a", "b"}
        assert a.ownership.store.promised(("kv", theirs)) == Fence(9, "b")
        assert a.ownership.store.promised(("kv", mine)) == Fence(0, "")


async def test_the_node_with_the_last_promise_is_always_named() -> None:
    async with open_nodes("a") as (a,):
        for name in ascii_lowercase[1:21]:
            a.believe(**{name: 1})
        a.ownership.store.promise(("kv", b"k"), Fence(7, "x"))
        ((_, _, others),), _ = await claims(a, "u", ["kv", b"k", 0, None])
        assert len(others) == 16
        assert "x" in others


async def test_claims_whose_copies_exceed_an_answer_are_asked_again_alone_and_nothing_is_promised() -> None:
    async with open_nodes("a") as (a,):
        a.believe(a=0, b=1)
        places = [("kv", key.encode()) for key in KEYS[:4]]
        for place in places:
            a.ownership.store.put(
                StateCopy(state_key=place, fence=Fence(7, "x"), sequence=1, replicas=0, state=bytes(MAX_BYTES // 3))
            )
        answers, _ = await claims(a, "b", *([*place, 9, None] for place in places))
        assert [answer if answer == ASK_ALONE else answer[0] for answer in answers] == [7, 7, ASK_ALONE, ASK_ALONE]
        assert [a.ownership.store.promised(place).number for place in places] == [9, 9, 7, 7]


async def test_claims_that_name_more_new_members_than_fit_are_asked_again_alone(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_nodes("a") as (a,):
        a.believe(a=0, b=200, **{f"m{number:03}": 1 for number in range(200)})
        await trio.sleep(1)
        answers, records = await claims(a, "b", *(["kv", key.encode(), 9, None] for key in KEYS[:100]))
        granted = [answer for answer in answers if answer not in (REFUSED, ASK_ALONE)]
        assert granted
        assert ASK_ALONE in answers
        assert {name for _, _, others in granted for name in others} <= {record[0] for record in records}


@pytest.mark.parametrize(
    "entry",
    [
        [],
        ["kv", b"k", 2**63, None],
        ["kv", b"k", -1, None],
        ["kv", "k", 1, None],
        ["kv", b"k", 1, [1]],
        ["kv", b"k" * 1025, 1, None],
        7,
    ],
)
async def test_a_malformed_claim_refuses_its_whole_message(entry: Any) -> None:
    async with open_nodes("a") as (a,):
        a.believe(a=0, b=1)
        with pytest.raises(InvalidRequest):
            await claims(a, "b", ["kv", b"k", 5, None], entry)
        assert a.ownership.store.promised(("kv", b"k")) == Fence(0, "")


async def test_at_most_256_claims_are_taken_at_once() -> None:
    async with open_nodes("a") as (a,):
        with pytest.raises(InvalidRequest, match="256"):
            await claims(a, "b", *[["kv", b"k", 1, None]] * 257)


async def test_the_bytes_of_claims_are_those_of_the_specification(autojump_clock: trio.testing.MockClock) -> None:
    async with open_nodes("a", "b") as (a, b), trio.open_nursery() as nursery:
        key = next(letter for letter in ascii_lowercase if b.rings.ring("kv").lookup(letter) == "b")
        raw = key.encode()
        for one in (a, b):
            one.believe(a=1, b=0)
        b.ownership.store.put(
            StateCopy(state_key=("kv", raw), fence=Fence(7, "x"), sequence=1, replicas=0, state=encode(b"s"))
        )
        nursery.start_soon(Held(a).hold, key)
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    close, promise = [one for one in b.said if one[0] == "claims"]
    record = encode(a.view.members[0].to_wire()).hex()
    assert close[1] == bytes.fromhex(
        f"a2 66 636c61696d73 81 84 62 6b76 41 {raw.hex()} 00 f6 67 7265636f726473 81 {record}"
    )
    assert close[2] == bytes.fromhex("82 81 83 07 f6 81 61 78 80")
    number = decode(promise[1])["claims"][0][2]
    assert decode(promise[1])["claims"] == [["kv", raw, number, None]]
    assert promise[2] == bytes.fromhex(f"82 81 83 07 87 62 6b76 41 {raw.hex()} 07 61 78 01 00 42 4173 81 61 78 80")
