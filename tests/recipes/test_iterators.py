"""What the recipes iterate over ends with its block, on a node with the service and on one without."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import trio

from swimring import LocalProtocolError
from swimring.recipes import KeyValue, Presence, Topics
from tests.support.simulation.simulated_nodes import PORT, left_on, node_at, simulated

if TYPE_CHECKING:
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow

news, room, store = Topics("news", str), Presence("room", str), KeyValue("store", str, replicas=1)


@simulated
async def test_an_iterator_cannot_be_used_after_its_block(network: SimulatedNetwork) -> None:
    async with (
        node_at(network, "a", news, room, store) as node,
        node_at(network, "b", join=[f"a:{PORT}"]) as member,
    ):
        for caller in (node, member):
            for block in (news.subscribe(caller, "a"), room.watch(caller, "a"), store.watch(caller, "a")):
                async with block as found:
                    pass
                with pytest.raises(LocalProtocolError, match="iterate inside the block"), trio.fail_after(5):
                    async for _ in found:
                        pass
        assert left_on(node, member) == []
