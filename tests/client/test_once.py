"""Calls of clients that take effect once have an id, and are repeated while all members keep answers."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from swimring.client import connect
from swimring.identity import CallId
from tests.support.calls.minimal_nodes import ASK, key_of, never, tiny_cluster

if TYPE_CHECKING:
    from tests.support.calls.minimal_nodes import Heard, TinyCluster, TinyNode

pytestmark = [pytest.mark.slow, pytest.mark.anyio]


def die_after(node: TinyNode, cluster: TinyCluster, ids: list[CallId | None]) -> None:
    """Let ``node`` crash in its next call."""

    async def die(heard: Heard) -> object:
        ids.append(heard.header.once)
        node.crash()
        cluster.bury(node)
        return await never(heard)

    node.handler = die


async def test_a_lost_call_is_repeated_with_its_id() -> None:
    ids = list[CallId | None]()

    async def answer(heard: Heard) -> object:
        ids.append(heard.header.once)
        return "a"

    async with tiny_cluster() as cluster:
        first = await cluster.start("a", handler=answer)
        second = await cluster.start("b")
        die_after(second, cluster, ids)
        async with connect(first.address) as mesh:
            for key in (key_of(second, first), key_of(first, second)):
                assert await mesh.request({**ASK, "key": key}, once=True) == "a"
    lost, repeated, other = ids
    assert lost is not None
    assert repeated is not None
    assert other is not None
    assert (lost.caller, lost.number, lost.age) == (repeated.caller, repeated.number, None)
    assert repeated.age is not None
    assert (other.caller, other.age) == (lost.caller, None)
    assert other.number == other.lowest > lost.number
