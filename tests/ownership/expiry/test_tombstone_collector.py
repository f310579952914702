"""When the owner of deleted keys forgets them."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import trio
import trio.testing

from swimring._internal.version import PROTOCOL
from swimring.ownership.expiry.tombstone_collector import INTERVAL
from swimring.service import KeyState, Service
from swimring.swim import ServingState
from tests.support.state.ownership_nodes import member, open_nodes

if TYPE_CHECKING:
    from swimring.swim import Member
    from tests.support.state.ownership_nodes import One


def present(name: str) -> Member:
    found = member(name, 1)
    return replace(found, metadata=found.metadata.with_serving_state(ServingState(level=PROTOCOL)))


def place(node: One, *names: str) -> None:
    """Let the rings of a node have these members."""
    node.view.members = tuple(map(present, names))
    node.rings.update(node.view.members)
    node.rings.flush()


async def test_a_tombstone_waits_for_a_member_that_has_returned_and_is_not_in_the_rings_yet(
    autojump_clock: trio.testing.MockClock,
) -> None:
    owned = Service("kv").own_keys(int, replicas=0)

    async def delete(own: KeyState[int]) -> None:
        await own.delete()

    async with open_nodes("a") as (a,):
        place(a, "a")
        await a.ownership.run(owned, "k", delete)
        a.view.members = (*a.view.members, present("b"))
        await trio.sleep(10 * INTERVAL)
        assert a.ownership.store.deleted == 1
        a.view.members = a.view.members[:1]
        await trio.sleep(2 * INTERVAL)
        assert a.ownership.store.deleted == 0
