"""Calls for one key, many of them given up half way, while the owner of the key is killed again and again."""

from __future__ import annotations

import itertools
import math
from contextlib import suppress
from typing import TYPE_CHECKING, TypeAlias

import trio

from swimring.errors import CallError, NodeClosed
from swimring.testing import dice, record_operations

if TYPE_CHECKING:
    import random
    from collections.abc import Awaitable, Callable

    from swimring import Node, Service
    from swimring.testing import RecordedCall, SimCluster, SimNode

    Call: TypeAlias = Callable[[int, Node], Awaitable[None]]
    """Makes one call for one of the callers, from a node."""

CALLERS = 6


async def kill_owners(cluster: SimCluster, service: Service, key: str, call: Call) -> list[RecordedCall]:
    """Kill the owner of ``key`` three times, while it is cut off for a moment. Meanwhile, callers make their calls.

    Returns:
        The operations that they have recorded, without those of an unknown outcome. A search would try all
        subsets of these, so the models allow for what they may have done.
    """
    rng = dice("kills", cluster.seed)
    await cluster.start(4, service)
    await cluster.settled()
    async with trio.open_nursery() as nursery:
        with record_operations() as history:
            for caller in range(CALLERS):
                nursery.start_soon(_call_often, cluster, service, key, rng, caller, call)
        for _ in range(3):
            await trio.sleep(0.15)
            victim = _owner(cluster, service, key)
            with cluster.partition(victim, [one for one in cluster.running if one is not victim]):
                await trio.sleep(rng.choice([0.005, 0.02, 0.06]))
                victim.crash()
            await trio.sleep(0.35)
            await victim.restart()
            await trio.sleep(0.2)
        nursery.cancel_scope.cancel()
    answered = [one for one in history if one.ended < math.inf]
    assert len(answered) > 100
    return answered


def _owner(cluster: SimCluster, service: Service, key: str) -> SimNode:
    return next((one for one in cluster.running if one.node.owns(key, service=service.name)), cluster.running[0])


async def _call_often(
    cluster: SimCluster, service: Service, key: str, rng: random.Random, caller: int, call: Call
) -> None:
    """Make one call after the other, half of the callers on the owner's node, and often without patience."""
    for turn in itertools.count():
        one = _owner(cluster, service, key) if caller % 2 else cluster.nodes[(caller + turn) % 4]
        await trio.sleep(rng.uniform(0, 0.02))
        if not one.running:
            continue
        with trio.move_on_after(rng.choice([0.004, 0.004, 5])), suppress(CallError, NodeClosed):
            await call(caller, one.node)
