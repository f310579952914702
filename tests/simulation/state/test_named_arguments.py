"""A name that comes again with other arguments is refused, and a named caller may still make several calls."""

from contextlib import suppress

import pytest
import trio
from fastapi import FastAPI

from swimring import InvalidRequest, Request, RetryDiverged, Service, retries_may_differ
from swimring.asgi.starlette_programs import prepare
from swimring.recipes import Locks, Topics
from tests.support.web.asgi_program import RunningProgram

pytestmark = pytest.mark.quick


class TooMuch(Exception):
    pass


app = Service("tills", errors=[TooMuch])
tills = app.own_keys(int, durable=True)


@app.on("add", once=True)
async def add(request: Request, cents: int) -> int:
    if cents > 1_000:
        raise TooMuch
    tills.of(request).state += cents
    return tills.of(request).state


@app.on("forward", once=True, cancellable=False)
async def forward(request: Request, cents: int) -> int:
    return await request.node.repeated_as("bill").call(add, "bar", cents)


@pytest.mark.parametrize("pause", [0, 3_600])
async def test_other_arguments_are_refused_and_equal_ones_get_the_first_answer(cluster, pause):
    first, second = [machine.node for machine in await cluster.start(2, app)]
    await first.repeated_as("bill").call(add, "bar", 5)
    await trio.sleep(pause)
    with pytest.raises(InvalidRequest, match="other arguments"):
        await second.repeated_as("bill").call(add, "bar", 6)
    assert await second.repeated_as("bill").call(add, "bar", 5) == 5
    assert await second.repeated_as("bill").call(add, "kitchen", 6) == 6
    with retries_may_differ():
        assert await second.repeated_as("bill").call(add, "bar", 6) == 11


async def test_one_caller_numbers_its_calls_and_a_failed_one_keeps_its_number(cluster):
    (machine,) = await cluster.start(1, app)
    for amounts in (1, 2_000), (1, 2_000, 3), (1, 2, 3), (1, 1, 2, 3):
        named = machine.node.repeated_as("bill").within(5)
        for cents in amounts:
            with suppress(TooMuch):
                await named.call(add, "bar", cents)
    assert await machine.node.call(add, "bar", 0) == 6


async def test_a_name_also_holds_between_two_calls_of_a_handler(cluster):
    (machine,) = await cluster.start(1, app)
    assert [await machine.node.call(forward, "door", 5) for _ in range(2)] == [5, 5]
    with pytest.raises(Exception, match=RetryDiverged.__name__):
        await machine.node.call(forward, "door", 6)
    assert await machine.node.call(add, "bar", 0) == 5


async def test_a_route_of_the_program_answers_400(cluster):
    (machine,) = await cluster.start(1, app)
    web = FastAPI()

    @web.post("/pay/{cents}")
    async def pay(cents: int) -> int:
        return await machine.node.repeated_as("bill").call(add, "bar", cents)

    prepare(web)

    async def served(scope, receive, send):
        with suppress(InvalidRequest):  # Starlette raises it again after the answer, for the server's log
            await web(scope, receive, send)

    site = RunningProgram(served, {})
    assert [(await site.post(f"/pay/{cents}")).status for cents in (5, 6, 5)] == [200, 400, 200]


@pytest.mark.parametrize("compare_fields", [True, False])
async def test_a_repeated_request_releases_its_lock(cluster, compare_fields):
    locks = Locks("locks", durable=True)
    (machine,) = await cluster.start(1, locks)
    for _ in range(2):
        async with locks.hold(machine.node.repeated_as("bill", compare_fields=compare_fields).within(5), "till"):
            pass
        assert await locks.holders(machine.node, "till") == []


async def test_topics_that_share_a_key_do_not_share_their_numbers(cluster):
    news = Topics("news", str, keep=5, levels=1)
    (machine,) = await cluster.start(1, news)
    topics = ["users/ada", "users/bob"]
    for order in topics, reversed(topics):
        for topic in order:
            await news.publish(machine.node.repeated_as("bill"), topic, "paid")
    with pytest.raises(InvalidRequest, match="other arguments"):
        await news.publish(machine.node.repeated_as("bill"), "users/bob", "refunded")
    await news.publish(machine.node, "users/eve", "end")
    async with news.subscribe(machine.node, "users/+", last=5) as messages:
        assert [(await anext(messages)).topic for _ in range(3)] == [*topics, "users/eve"]
