"""Subscribers come and go on one open stream while messages flow. Each gets all from its beginning on, in order."""

from __future__ import annotations

import itertools

import pytest
import trio

from swimring import InvalidRequest
from swimring.recipes import Topics
from swimring.testing import current_seed, dice, open_sim_cluster, run_simulation

TOPICS = [f"a/b/{letter}" for letter in "wxyz"]


@pytest.mark.slow
@pytest.mark.parametrize("owners", ["change filters", "refuse to", "crash"])
def test_a_subscriber_gets_each_message_that_is_published_after_its_block_has_begun(seed, owners):
    news, begun = Topics("news", int), dict.fromkeys(TOPICS, 0)

    @news.middleware
    async def as_an_earlier_release(request, call_next):
        if owners == "refuse to" and "change" in request.message:
            raise InvalidRequest("this handler yields items")
        return await call_next(request)

    async def publish(node, topic):
        for begun[topic] in itertools.count(1):
            await news.publish(node, topic, begun[topic])
            await trio.sleep(0.002)

    async def visit(node, topic, rng):
        for _ in range(8):
            await trio.sleep(rng.uniform(0, 0.01))
            async with news.subscribe(node, topic, last=0) as messages:
                at_the_latest = begun[topic] + 1
                got = [(await anext(messages)).payload for _ in range(3)]
            assert got[0] <= at_the_latest
            assert got == list(range(got[0], got[0] + 3))

    async def scenario():
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(3, news)
            await cluster.settled()
            owner, rng = cluster.owner_of(news._key_of(TOPICS[0])), dice("visits", current_seed())
            hub = next(one for one in nodes if one is not owner).node
            async with news.subscribe(hub, "a/b/quiet"), trio.open_nursery() as publishers:
                for topic in TOPICS:
                    publishers.start_soon(publish, hub, topic)
                with trio.fail_after(30):
                    async with trio.open_nursery() as visitors:
                        for topic in TOPICS:
                            visitors.start_soon(visit, hub, topic, rng)
                        if owners == "crash":
                            await trio.sleep(rng.uniform(0.02, 0.1))
                            owner.crash()
                publishers.cancel_scope.cancel()

    run_simulation(scenario, seed=seed)


def test_a_late_change_of_filters_does_not_reach_the_next_stream(seed):
    news = Topics("news", int)

    @news.middleware
    async def check_slowly(request, call_next):
        await trio.sleep(1 if "change" in request.message else 0)
        return await call_next(request)

    async def scenario():
        async with open_sim_cluster() as cluster:
            nodes = await cluster.start(2, news)
            await cluster.settled()
            owner = cluster.owner_of(news._key_of(TOPICS[0]))
            hub = next(one for one in nodes if one is not owner).node
            async with news.subscribe(hub, TOPICS[0]):
                with trio.move_on_after(0.1):
                    async with news.subscribe(hub, TOPICS[1]):
                        pytest.fail("the change of the filters takes a second")
            await trio.sleep(0.1)
            with trio.fail_after(10):
                async with news.subscribe(hub, TOPICS[2]) as messages:
                    await trio.sleep(2)
                    await news.publish(hub, TOPICS[2], 7)
                    assert (await anext(messages)).payload == 7

    run_simulation(scenario, seed=seed)
