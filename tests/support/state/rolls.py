"""Steps of an operator who turns ``durable`` on in a simulated cluster."""

from __future__ import annotations

from dataclasses import replace

from swimring.swim import LAST_INCARNATION, Status


async def restart_with(node, service):
    """Give a node another program, after a drain if it runs."""
    if node.running:
        await node.drain()
    node.setup = replace(node.setup, services=(service,))
    await node.restart()


async def evict_dead(cluster):
    node = cluster.running[0].node
    for member in node.members:
        if member.status is Status.DEAD and member.incarnation != LAST_INCARNATION:
            await node.evict(member.name)


def storages(cluster):
    """Return the statistics of the running nodes that have durable keys."""
    return [found for one in cluster.running if (found := one.node.ownership_statistics().storage)]


def keys_in_memory(cluster):
    return sum(one.keys_in_memory for one in storages(cluster))
