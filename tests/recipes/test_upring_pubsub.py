"""What the suite of upring-pubsub asserts, with its own numbers.

M5, M8, M10 and M11 are about callbacks and about characters for levels and wildcards, which are fixed here.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import trio

from swimring import NodeClosed
from swimring.recipes import Message, Topics
from swimring.recipes._shared import topic_filters
from swimring.recipes._shared.topic_filters import partition_of
from swimring.testing import open_sim_cluster
from tests.support.simulation.simulated_nodes import in_virtual_time, node_at, simulated

if TYPE_CHECKING:
    from swimring import Caller
    from swimring.testing import SimCluster, SimNode, SimulatedNetwork

pytestmark = pytest.mark.slow

pubsub = Topics("pubsub", bytes)
BINARY = bytes(range(256))


async def heard(subscriber: Caller, publisher: Caller, topic: str, *filters: str) -> list[bytes]:
    """Publish to a topic and to another one; return what a subscriber gets within a second."""
    got = []
    async with pubsub.subscribe(subscriber, *filters) as messages:
        await pubsub.publish(publisher, topic, BINARY)
        await pubsub.publish(publisher, "else/where/far/off", b"")
        with trio.move_on_after(1):
            async for message in messages:
                assert isinstance(message, Message)
                got += [message.payload] if message.topic == topic else []
    return got


@simulated
async def test_m1_to_m6_and_m12_to_m16_one_node(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", pubsub) as node:
        await pubsub.publish(node, "hello", b"nobody listens")
        async with pubsub.subscribe(node, "hello") as one:
            async with pubsub.subscribe(node, "hello") as other:
                await pubsub.publish(node, "hello", BINARY)
                assert await anext(one) == await anext(other) == Message("hello", BINARY)
            await pubsub.publish(node, "hello", b"one")
            assert await anext(one) == Message("hello", b"one")
        for filters in (["#", "+"], ["#", "+/world"], ["hello/world", "hello/world"]):
            assert await heard(node, node, "hello/world", *filters) == [BINARY]
    with pytest.raises(NodeClosed):
        await pubsub.publish(node, "hello", BINARY)


@pytest.mark.parametrize(
    ("filter_", "count"),
    [("hello/+", 1), ("+", 0), ("hello/#", 1), ("#", 1), ("hello/+/+", 0), ("hello", 0), ("+/world", 1)],
)
def test_m7_and_m9_wildcards(filter_: str, count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topic_filters, "PARTITIONS", 16)  # a wildcard opens a stream to each

    @simulated
    async def scenario(network: SimulatedNetwork) -> None:
        async with node_at(network, "a", pubsub) as node:
            assert await heard(node, node, "hello/world", filter_) == [BINARY] * count

    scenario()


@in_virtual_time
async def test_m17_to_m23_and_m25_a_message_reaches_a_subscriber_on_another_node_once() -> None:
    async with open_sim_cluster(seed=1) as cluster:
        nodes = [one.node for one in await cluster.start(7, pubsub)]
        await cluster.settled()
        for topic, filters in [
            ("hello/world", ["hello/world"]),
            ("hello/new/world", ["hello/new/+"]),
            ("hello/new/world", ["hello/new/#"]),
            ("hello/world", ["#", "hello/#", "hello/+"]),
            ("hello", ["+"]),
        ]:
            assert await heard(nodes[1], nodes[4], topic, *filters) == [BINARY], filters


def owner_of(cluster: SimCluster, topic: str) -> SimNode:
    return cluster.owner_of(str(partition_of(topic, levels=2)), pubsub)


@in_virtual_time
async def test_m24_and_m26_to_m29_a_subscription_follows_its_topic() -> None:
    async with open_sim_cluster(seed=1) as cluster:
        (first,) = await cluster.start(1, pubsub)
        topics = [f"room/{number}" for number in range(8)]
        async with pubsub.subscribe(first.node, "room/#") as messages:

            async def check() -> set[str]:
                """Publish to all topics from all nodes; return the names of their owners."""
                await cluster.settled()
                for publisher in cluster.running:
                    for topic in topics:
                        await pubsub.publish(publisher.node, topic, BINARY)
                        assert await anext(messages) == Message(topic, BINARY)
                return {owner_of(cluster, topic).name for topic in topics}

            assert await check() == {"n1"}
            second, third = await cluster.start(2, pubsub)
            assert await check() == {"n1", "n2", "n3"}
            await second.drain()
            assert await check() == {"n1", "n3"}
            third.crash()
            assert await check() == {"n1"}
