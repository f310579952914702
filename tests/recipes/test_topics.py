"""Topics, as their users see them: from a node, in a handler, by plain messages, with slow subscribers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import CallNext, ConfigError, HandlerFailed, InvalidRequest, NodeClosed, Request, Service
from swimring.recipes import Message, Missed, Topics
from swimring.recipes.topics.topic_hub import MAX_MESSAGES
from swimring.testing import open_sim_cluster
from tests.support.simulation.simulated_nodes import PORT, in_virtual_time, left_on, node_at, simulated

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


@dataclass
class Post:
    """A payload that can be changed."""

    text: str


news = Topics("news", Post, keep=3)


async def take(messages: AsyncIterator[Message[Post] | Missed], count: int) -> list[str]:
    """Return the texts of the next messages."""
    found = [await anext(messages) for _ in range(count)]
    return [one.payload.text if isinstance(one, Message) else repr(one) for one in found]


@simulated
async def test_the_last_messages_of_each_topic_come_first_if_they_are_asked_for(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", news) as node:
        for number in range(5):
            await news.publish(node, "sport/tennis", Post(f"tennis {number}"))
            await news.publish(node, "sport/golf", Post(f"golf {number}"))
        async with news.subscribe(node, "sport/tennis", "sport/golf", last=2) as messages:
            await news.publish(node, "sport/tennis", Post("new"))
            got = await take(messages, 5)
        assert [text for text in got if "golf" not in text] == ["tennis 3", "tennis 4", "new"]
        assert [text for text in got if "golf" in text] == ["golf 3", "golf 4"]
        async with news.subscribe(node, "sport/#") as messages:
            await news.publish(node, "sport/tennis", Post("newer"))
            assert await take(messages, 1) == ["newer"]


@simulated
async def test_a_slow_subscriber_is_told_how_many_it_missed_and_delays_no_other(network: SimulatedNetwork) -> None:
    count = MAX_MESSAGES + 50
    async with (
        node_at(network, "a", news) as node,
        news.subscribe(node, "a") as slow,
        news.subscribe(node, "a") as quick,
    ):
        for number in range(count):
            await news.publish(node, "a", Post(f"{number}"))
            assert await take(quick, 1) == [f"{number}"]
        assert await anext(slow) == Missed(count=50)
        assert await take(slow, MAX_MESSAGES) == [f"{number}" for number in range(50, count)]


@simulated
async def test_each_subscriber_has_a_payload_of_its_own(network: SimulatedNetwork) -> None:
    async with (
        node_at(network, "a", news) as node,
        news.subscribe(node, "a") as one,
        news.subscribe(node, "a") as other,
    ):
        await news.publish(node, "a", Post("game"))
        match await anext(one):
            case Message(topic="a", payload=post):
                post.text = "changed"
        assert await take(other, 1) == ["game"]


@simulated
async def test_what_cannot_be_published_or_matched_is_refused(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", news) as node:
        with pytest.raises(ValueError, match="one topic"):
            await news.publish(node, "sport/+", Post("game"))
        with pytest.raises(ValueError, match="at most 65536 bytes"):
            await news.publish(node, "sport", Post("x" * 70_000))
        with pytest.raises(InvalidRequest, match="payload"):
            await news.publish(node, "sport", "game")  # type: ignore[arg-type]
        for filters in ([], ["#/a"]):
            with pytest.raises(ValueError, match="#"):
                async with news.subscribe(node, *filters):
                    pass
        with pytest.raises(ValueError, match="the key of this topic is 170"):
            await node.request(
                {"ns": "news", "cmd": "publish", "key": "1", "topic": "sport/tennis", "payload": {"text": ""}}
            )
    for wrong in ({"keep": -1}, {"levels": 0}):
        with pytest.raises(ConfigError):
            Topics("news", str, **wrong)


@simulated
async def test_plain_messages_need_no_key(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", news) as node, news.subscribe(node, "sport/tennis") as messages:
        await node.request({"ns": "news", "cmd": "send", "topic": "sport/tennis", "payload": {"text": "game"}})
        assert await take(messages, 1) == ["game"]


@simulated
async def test_a_subscription_ends_with_its_node(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", news) as node:
        pass
    with pytest.raises(NodeClosed):
        async with news.subscribe(node, "a"):
            pass
    with pytest.raises(NodeClosed):
        await news.publish(node, "a", Post("game"))


class Forbidden(Exception):
    """An error that callers get as `HandlerFailed`, since the service does not declare it."""


@pytest.mark.parametrize(("raised", "expected"), [(PermissionError, PermissionError), (Forbidden, HandlerFailed)])
@simulated
async def test_middleware_that_refuses_a_subscription_leaves_the_node_alone(
    network: SimulatedNetwork, raised: type[Exception], expected: type[Exception]
) -> None:
    async def guard(request: Request, call_next: CallNext) -> object:
        if request.message["cmd"] == "feed" and "secret" in request.message["filters"]:
            raise raised("this topic is secret")
        return await call_next(request)

    async with node_at(network, "a", news, middleware=[guard]) as node:
        with pytest.raises(expected, match="secret"), trio.fail_after(5):
            async with news.subscribe(node, "secret"):
                pass
        async with news.subscribe(node, "a") as messages:
            await news.publish(node, "a", Post("game"))
            assert await take(messages, 1) == ["game"]


@simulated
async def test_nothing_is_left_of_subscriptions_that_have_ended(network: SimulatedNetwork) -> None:
    async with (
        node_at(network, "a", news) as node,
        node_at(network, "b", news, join=[f"a:{PORT}"]) as other,
        node_at(network, "c", join=[f"a:{PORT}"]) as member,
    ):
        await node.wait_ring("news", nodes=2)
        for caller in (node, member):
            async with news.subscribe(caller, "a/+", "b") as one, news.subscribe(caller, "b", "c") as two:
                await news.publish(other, "b", Post("game"))
                assert await take(one, 1) == await take(two, 1) == ["game"]
        await trio.sleep(2)
        assert left_on(node, other, member) == []


echo = Service("echo")


@echo.on("first")
async def first(request: Request, topic: str) -> str:
    """Publish a message, and return what a subscriber gets."""
    async with news.subscribe(request.node, topic) as messages:
        await news.publish(request.node, topic, Post("game"))
        return (await take(messages, 1))[0]


@in_virtual_time
async def test_handlers_publish_and_subscribe_on_nodes_with_and_without_the_service() -> None:
    async with open_sim_cluster(seed=1) as cluster:
        await cluster.start(2, news)
        await cluster.start(1, echo, news)
        (member,) = await cluster.start(1, echo)
        await cluster.settled()
        assert {await member.node.call(first, f"{number}", f"room/{number}") for number in range(8)} == {"game"}
