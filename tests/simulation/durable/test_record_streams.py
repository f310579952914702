"""A stream of records goes on behind the last one that has arrived, for nodes and for browsers."""

from contextlib import asynccontextmanager

import pytest
import trio

from swimring.asgi.program_state import publish
from tests.support.asgi_program import RunningProgram
from tests.support.durable_chats import simulate
from tests.support.web_shop import program_of

URL = "/api/chats/watch?key=k"


async def say(node, chats, texts):
    for text in texts:
        await node.call(chats.say, "k", text)


def bystander(cluster):
    return next(one for one in cluster.awake if one is not cluster.owner_of("k", "chats")).node


@pytest.mark.parametrize("way", ["crash", "drain"])
def test_a_follower_gets_each_record_once_when_the_owner_goes(way, seed):
    async def scenario(cluster, chats, _):
        owner, node = cluster.owner_of("k", "chats"), bystander(cluster)
        await say(node, chats, "abc")
        async with node.follow(chats.watch, "k", 1) as records:
            assert (await anext(records)).value == "b"
            owner.crash() if way == "crash" else await owner.drain()
            await say(node, chats, "de")
            assert [(await anext(records)).value for _ in range(3)] == ["c", "d", "e"]
            assert records.gaps == 0

    simulate(scenario, nodes=3, seed=seed)


def test_a_follower_begins_with_the_first_record_of_a_key_that_was_made_again_during_a_break():
    async def scenario(cluster, chats, _):
        owner, node = cluster.owner_of("k", "chats"), bystander(cluster)
        await say(node, chats, "ab")
        async with node.follow(chats.watch, "k", 1) as records:
            assert (await anext(records)).value == "b"
            owner.crash()
            await node.call(chats.delete, "k")
            await say(node, chats, "xyz")
            assert ((await anext(records)).value, records.gaps) == ("x", 1)

    simulate(scenario, nodes=3)


@asynccontextmanager
async def page(node, chats, url=URL, **headers):
    async with publish(None, node) as state:
        async with RunningProgram(program_of(None, chats.service), state).connect("GET", url, **headers) as stream:
            yield stream


async def events(stream, count):
    return [await stream.event() for _ in range(count)]


def test_a_route_goes_on_behind_the_last_event_id_of_the_header_or_of_the_url():
    async def scenario(cluster, chats, node):
        await say(node, chats, "abc")
        async with page(node, chats) as stream:
            first, second = await events(stream, 2)
        assert (first.name, first.data) == ("message", {"id": 1, "value": "a"})
        async with page(node, chats, f"{URL}&after=0&last_event_id={first.id}", last_event_id=second.id) as stream:
            assert (await stream.event()).data["value"] == "c"
        async with page(node, chats, f"{URL}&last_event_id={first.id}") as stream:
            assert await stream.event() == second
            await stream.event()
            await node.call(chats.delete, "k")
            assert (await stream.event()).name == "end"

    simulate(scenario)


@pytest.mark.parametrize("cause", ["made again", "deleted", "restored"])
def test_a_route_sends_a_reset_and_starts_over_if_the_records_of_the_last_event_id_are_gone(cause):
    async def scenario(cluster, chats, node):
        await say(node, chats, "ab")
        async with page(node, chats) as stream:
            last = (await events(stream, 2))[-1].id
        if cause == "restored":  # from before the record that the page has
            last = f"{last}0"
        else:
            await node.call(chats.delete, "k")
            await say(node, chats, "xyz" if cause == "made again" else "")
        async with page(node, chats, f"{URL}&after=2", last_event_id=last) as stream:
            with trio.fail_after(1):
                reset = await stream.event()
            await say(node, chats, "x")
            assert (reset.name, (await stream.event()).data["id"]) == ("reset", 1)
        async with page(node, chats, f"{URL}&after=2", last_event_id=reset.id) as stream:
            assert (await stream.event()).data["id"] == 1

    simulate(scenario)
