"""After a round, a new key is claimed from its replicas alone. Any sign of another owner brings back the full claim."""

from dataclasses import replace

import pytest
import trio

from swimring.identity import Fence
from swimring.state import StateCopy
from swimring.swim import Status
from tests.support.state.ownership_nodes import JOURNEY, open_nodes

STATE_KEY = "kv", b"k"
COPY = StateCopy(state_key=STATE_KEY, fence=Fence(7, "elsewhere"), sequence=1, replicas=1, state=b"\x01")
NAMES = "abcde"


def after_a_round(nodes):
    """Return the nodes in the order of the ring, from the owner of the key on."""
    names = nodes[0].rings.ring("kv").owners(b"k", len(nodes))
    for node in nodes:
        node.ownership._context.history.confirm("kv")
    return sorted(nodes, key=lambda node: names.index(node.name))


async def claim(owner, *, replicas=1):
    return await owner.ownership._replicated.acquirer.claim(STATE_KEY, replicas)


@pytest.mark.parametrize(("replicas", "asked"), [(1, 1), (2, 2), (0, 3)])
async def test_a_new_key_is_claimed_from_its_replicas_if_it_has_any(autojump_clock, replicas, asked):
    async with open_nodes(*NAMES) as nodes:
        owner, *others = after_a_round(nodes)
        claimed = await claim(owner, replicas=replicas)
        promised = [node for node in nodes if node.ownership.store.promised(STATE_KEY) == claimed.fence]
        assert set(promised) == {owner, *others[:asked]}
        assert sum(node.asked["claims"] for node in others) == asked


def the_replica_knows_the_key(_owner, replica):
    replica.ownership.store.promise(STATE_KEY, COPY.fence)


def the_owner_knows_the_key(owner, _replica):
    owner.ownership.store.promise(STATE_KEY, COPY.fence)


def the_replica_has_no_states(_owner, replica):
    replica.forgets.add("claims")


def the_round_is_void(owner, _replica):
    owner.ownership._context.history.doubt(now=trio.current_time())


def a_later_round_has_replaced_a_void_one(owner, replica):
    the_round_is_void(owner, replica)
    owner.ownership._context.history.confirm("kv")


def the_ring_has_changed_and_changed_back(owner, _replica):
    owner.believe(**dict.fromkeys(NAMES, 1) | {owner.name: 2})
    owner.believe(**dict.fromkeys(NAMES, 1))


def a_member_is_overdue(owner, replica):
    owner.bringing = [replica.name]
    owner.believe(**dict.fromkeys(NAMES, 1))


def a_member_is_suspect(owner, _replica):
    *others, last = owner.view.members
    owner.view.members = (*others, replace(last, status=Status.SUSPECT))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sign", "is_meanwhile"),
    [
        (the_replica_knows_the_key, False),
        (the_owner_knows_the_key, False),
        (the_replica_has_no_states, False),
        (the_round_is_void, False),
        (the_ring_has_changed_and_changed_back, False),
        (a_member_is_overdue, False),
        (a_member_is_suspect, False),
        (a_member_is_suspect, True),
        (a_later_round_has_replaced_a_void_one, True),
    ],
)
async def test_a_sign_of_another_owner_leads_to_the_copy_behind_the_replica(autojump_clock, sign, is_meanwhile):
    async def give_sign():
        await trio.sleep(JOURNEY / 2)
        sign(owner, replica)

    async with open_nodes(*NAMES) as nodes, trio.open_nursery() as nursery:
        owner, replica, spare, *_ = after_a_round(nodes)
        spare.ownership.store.put(COPY)
        if is_meanwhile:
            nursery.start_soon(give_sign)
        else:
            sign(owner, replica)
        claimed = await claim(owner)
        assert claimed.last_write == COPY.last_write
