"""A stream of records goes on behind the last one that has arrived, for nodes and for browsers."""

from contextlib import asynccontextmanager

import pytest
import trio

from swimring.asgi.program_state import publish
from tests.support.state.durable_chats import simulate
from tests.support.web.asgi_program import RunningProgram
from tests.support.web.web_shop import program_of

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


async def shown(stream):
    """Return the next event that does more than set the position."""
    while (event := await stream.event()).name == "position":
        pass
    return event


async def events(stream, count):
    return [await shown(stream) for _ in range(count)]


def test_a_route_goes_on_behind_the_last_event_id_of_the_header_or_of_the_url():
    async def scenario(cluster, chats, node):
        await say(node, chats, "abc")
        async with page(node, chats) as stream:
            first, second = await events(stream, 2)
        assert (first.name, first.data) == ("message", {"id": 1, "value": "a"})
        async with page(node, chats, f"{URL}&after=0&last_event_id={first.id}", last_event_id=second.id) as stream:
            assert (await shown(stream)).data["value"] == "c"
        async with page(node, chats, f"{URL}&last_event_id={first.id}") as stream:
            assert await shown(stream) == second
            await shown(stream)
            await node.call(chats.delete, "k")
            assert (await shown(stream)).name == "end"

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
                reset = await shown(stream)
            await say(node, chats, "x")
            assert (reset.name, (await shown(stream)).data["id"]) == ("reset", 1)
        async with page(node, chats, f"{URL}&after=2", last_event_id=reset.id) as stream:
            assert (await shown(stream)).data["id"] == 1

    simulate(scenario)


@pytest.mark.parametrize("last", ["1", "?", "start,start", "ab.a%0Db.1"])
def test_a_route_sends_a_reset_before_the_records_if_it_cannot_read_the_last_event_id(last):
    async def scenario(cluster, chats, node):
        await say(node, chats, "ab")
        for url, header in (URL, last), (f"{URL}&last_event_id={last}", ""):
            async with page(node, chats, url, last_event_id=header) as stream:
                found = [(one.name, one.data.get("id")) for one in await events(stream, 2)]
                assert found == [("reset", None), ("message", 1)]
                assert (await shown(stream)).data["id"] == 2

    simulate(scenario)


def test_a_page_with_several_keys_gets_each_record_once_wherever_its_connection_breaks(seed):
    async def scenario(cluster, chats, node):
        async def say_to_all(text):
            for key in "abc":
                await node.call(chats.say, key, text)

        url, last, seen = "/api/chats/watch?key=a&key=b&key=silent&key=c", "", {}
        for text in "uvwxyz":
            await say_to_all(text)
        for count in (1, 2, 3, 5, 7):
            async with page(node, chats, url, last_event_id=last) as stream:
                for event in await events(stream, count):
                    seen[event.name], last = seen.get(event.name, "") + event.data["value"], event.id or ""
        assert seen == dict.fromkeys(("key:a", "key:b", "key:c"), "uvwxyz")
        await node.call(chats.delete, "b")
        await node.call(chats.say, "b", "anew")
        async with page(node, chats, f"{url}&last_event_id={last}") as stream:
            reset, first = await events(stream, 2)
        assert (reset[:2], first[:2]) == (("reset", {"key": "b"}), ("key:b", {"id": 1, "value": "anew"}))

    simulate(scenario, nodes=3, seed=seed)


def test_a_page_whose_positions_do_not_fit_into_an_id_begins_anew_with_a_reset_for_each_key(monkeypatch):
    monkeypatch.setattr("swimring.asgi.generated_routes.event_streams._MAX_ID", 60)

    async def scenario(cluster, chats, node):
        for key in "ab":
            await node.call(chats.say, key, "x")
        url = "/api/chats/watch?key=a&key=b"
        async with page(node, chats, url) as stream:
            last = (await events(stream, 2))[-1].id
        async with page(node, chats, url, last_event_id=last) as stream:
            assert sorted(one.name for one in await events(stream, 4)) == ["key:a", "key:b", "reset", "reset"]

    simulate(scenario)
