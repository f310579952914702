"""Explorations of rooms and web programs: an answer that the fault has made right is no bug."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Annotated

import httpx
import hypercorn.trio
import pytest
import trio
import trio_websocket
from fastapi import Depends, FastAPI, HTTPException

from swimring import Caller, Channel, ConnectionLost, Request, Service, asgi
from tests.support.suite.explorations import explore, start, summary_of, verdict_of
from tests.support.suite.tiers import all_but_first, marked

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_recovery")]

LOST_GUEST = "the test fails, but it does so from the end of its own stream alone"

rooms = Service("rooms")
scores = rooms.own_keys(int, durable=True)


@scores.resource
@asynccontextmanager
async def guests(request: Request):
    yield set()


@rooms.on("enter", shared=True)
async def enter(channel: Channel[str, int]) -> None:
    present = guests.of(channel.request)
    present.add(id(channel))
    try:
        await channel.send(len(present))
        await trio.sleep_forever()
    finally:
        present.remove(id(channel))


@rooms.on("watch", shared=True)
async def watch(request: Request) -> AsyncIterator[int]:
    present = guests.of(request)
    present.add(id(request))
    try:
        yield len(present)
        await trio.sleep_forever()
    finally:
        present.remove(id(request))


@rooms.on("count", idempotent=True)
async def count(request: Request) -> int:
    return len(guests.of(request))


@rooms.on("score", once=False)
async def score(request: Request) -> int:
    scores.of(request).state += 1
    return scores.of(request).state


def web_with(*handlers):
    web = FastAPI(lifespan=asgi.lifespan(rooms))
    web.include_router(asgi.routes(*handlers, any_key=True))
    return web


async def start_web(cluster, web):
    """Return the owner of the key "hall", and another node."""
    nodes = await cluster.start(2, rooms, web=web)
    await cluster.settled()
    return sorted(nodes, key=lambda node: node is not cluster.owner_of("hall"))


async def post(node, path):
    async with httpx.AsyncClient(trust_env=False, verify=False, timeout=60) as client:
        return await client.post(f"http://{node.web_address}{path}")


@pytest.mark.parametrize("kind", all_but_first(pytest.mark.release, ["crash", "partition"]))
@pytest.mark.parametrize("checks_by", ["call", "item"])
def test_a_room_that_counts_only_the_guests_who_are_left_is_undecided(kind, checks_by):
    async def test(cluster):
        node = await start(cluster, rooms, count=2)
        async with node.open(enter, "hall") as first:
            await first.receive()
            await node.call(count, "hall")
            async with node.open(enter, "hall") as second:
                welcome = await second.receive()
                found = welcome if checks_by == "item" else await node.call(count, "hall")
                assert found == 2

    assert verdict_of(test, f"{kind} at the answer of rooms count #1") == LOST_GUEST


def test_a_room_that_a_follower_has_yet_to_enter_again_is_undecided():
    async def test(cluster):
        node = await start(cluster, rooms, count=2)
        async with node.follow(watch, "hall") as counts:
            await anext(counts)
            assert await node.call(count, "hall") == 1

    assert verdict_of(test, "crash at the answer of rooms count #1") == LOST_GUEST


@pytest.mark.parametrize("enters_at_owner", [True, False])
def test_a_room_that_has_lost_the_websocket_of_the_test_is_undecided(enters_at_owner):
    async def test(cluster):
        owner, other = await start_web(cluster, web_with(enter, count))
        server = owner if enters_at_owner else other
        async with trio_websocket.open_websocket_url(f"ws://{server.web_address}/rooms/enter?key=hall") as socket:
            await socket.get_message()
            found = [(await post(other, "/rooms/count?key=hall")).json() for _ in range(2)]
            assert found == [1, 1]

    assert verdict_of(test, "crash at the answer of rooms count #1") == LOST_GUEST


@pytest.mark.parametrize("watches_at_owner", [True, False])
def test_a_room_that_has_lost_the_event_stream_of_the_test_is_undecided(watches_at_owner):
    async def test(cluster):
        owner, other = await start_web(cluster, web_with(watch, count))
        server = owner if watches_at_owner else other
        async with (
            httpx.AsyncClient(trust_env=False, verify=False, headers={"Accept": "text/event-stream"}) as client,
            client.stream("GET", f"http://{server.web_address}/rooms/watch?key=hall") as events,
        ):
            lines = events.aiter_lines()
            while await anext(lines) != "data: 1":  # the status arrives before the handler has begun
                pass
            found = [(await post(other, "/rooms/count?key=hall")).json() for _ in range(2)]
            assert found == [1, 1]

    assert verdict_of(test, "crash at the answer of rooms count #1") == LOST_GUEST


@pytest.mark.parametrize("saves", [True, False])
def test_a_change_that_is_confirmed_before_its_save_fails_although_its_stream_is_lost(saves):
    app = Service("notes")
    notes = app.own_keys(str, durable=True, one_at_a_time=False)

    @app.on("edit")
    async def edit(channel: Channel[str, str]) -> None:
        note = notes.of(channel.request)
        async for text in channel:
            async with note.turn(save=saves):
                note.state = text
                await channel.send("saved")
                await trio.sleep(0.01)

    @app.on("read", idempotent=True)
    async def read(request: Request) -> str:
        return notes.of(request).view

    async def test(cluster):
        node = await start(cluster, app, count=2)
        async with node.open(edit, "list") as editor:
            await editor.send("milk")
            await editor.receive()
            assert await node.call(read, "list") == "milk"

    assert "fails with a crash" in summary_of(test, 20, only="crash")


def test_a_report_shows_the_requests_with_the_detail_of_their_problems():
    app = Service("tabs")
    tabs = app.own_keys(int, durable=True)

    @app.on("order", once=True)
    async def order(request: Request, attempt: int) -> None:
        tabs.of(request).state += 1

    async def test(cluster):
        web = FastAPI(lifespan=asgi.lifespan(app))
        web.include_router(asgi.routes(order, any_key=True))
        (node,) = await cluster.start(1, app, web=web)
        url, headers = f"http://{node.web_address}/tabs/order?key=ada", {"Idempotency-Key": "4711"}
        async with httpx.AsyncClient(trust_env=False, verify=False, timeout=60) as client:
            for attempt in range(20):
                with suppress(httpx.TransportError):
                    response = await client.post(url, json={"attempt": attempt}, headers=headers)
                    if not response.is_server_error:
                        break
                await trio.sleep(0.5)
        assert response.is_success

    summary = summary_of(test, only="crash after a commit")
    assert "POST /tabs/order?key=ada with Idempotency-Key '4711': no answer" in summary
    assert re.search(r"'4711': 400 .*other arguments", summary)
    assert "only if its handler has once=True" in summary


@pytest.mark.crashes_on_purpose
@pytest.mark.parametrize(
    ("has_bug", "reads_body", "verdict"),
    [(False, False, "ends with HTTP status 502"), (False, True, "ends with HTTP status 502"), (True, False, "fails")],
)
def test_an_error_of_the_server_is_undecided_only_if_the_route_has_let_the_fault_pass(has_bug, reads_body, verdict):
    web = web_with(count)

    @web.post("/goal")
    async def goal(mesh: Annotated[Caller, Depends(asgi.mesh)]) -> int:
        try:
            return await mesh.call(score, "hall")
        except ConnectionLost:
            if has_bug:
                return {}["fallback"]
            raise

    async def test(cluster):
        _, other = await start_web(cluster, web)
        if reads_body:
            assert (await post(other, "/goal")).json() == 1
        else:
            assert (await post(other, "/goal")).status_code == 200

    assert verdict in verdict_of(test, "crash after a commit of rooms #1")


async def lets_pass(mesh):
    await mesh.call(score, "hall")


async def lets_pass_in_a_task(mesh):
    async def call():
        with trio.fail_after(100):
            await mesh.call(score, "hall")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(call)


async def lacks_a_fallback(mesh):
    with suppress(ConnectionLost):
        goals = await mesh.call(score, "hall")
    return goals


@pytest.mark.crashes_on_purpose
@pytest.mark.parametrize(
    ("work", "verdict"), [(lets_pass, "status 502"), (lets_pass_in_a_task, "status 502"), (lacks_a_fallback, "fails")]
)
def test_an_error_of_another_server_is_judged_in_the_same_way(work, verdict):
    web = web_with(count)

    @web.post("/goal")
    async def goal(mesh: Annotated[Caller, Depends(asgi.mesh)]) -> None:
        await work(mesh)

    async def serve(node):
        await hypercorn.trio.serve(web, hypercorn.Config.from_mapping(bind="0.0.0.0:8000", errorlog=None))

    async def test(cluster):
        nodes = await cluster.start(2, rooms, beside=serve)
        await cluster.settled()
        [other] = [node for node in nodes if node is not cluster.owner_of("hall")]
        async with httpx.AsyncClient(trust_env=False, verify=False, timeout=60) as client:
            assert (await client.post(f"http://{other.name}:8000/goal")).status_code == 200

    assert verdict in verdict_of(test, "crash after a commit of rooms #1")


@pytest.mark.parametrize(
    ("status", "is_strict", "result"),
    [
        (401, False, "warns with a crash"),
        (401, True, "fails with a crash"),
        (409, True, "ends with HTTPStatusError"),
        *marked(pytest.mark.release, [(status, True, "ends with HTTPStatusError") for status in (408, 429)]),
    ],
)
def test_raise_for_status_shows_a_refusal_unless_that_can_report_the_fault(status, is_strict, result):
    web = web_with(count)

    @web.post("/goal")
    async def goal(mesh: Annotated[Caller, Depends(asgi.mesh)]) -> int:
        try:
            return await mesh.call(score, "hall")
        except ConnectionLost:
            raise HTTPException(status) from None

    async def test(cluster):
        _, other = await start_web(cluster, web)
        (await post(other, "/goal")).raise_for_status()

    search = explore(test, 1, only="crash after a commit", is_strict=is_strict)
    assert result in "\n".join(search.summary())


def test_a_client_that_gives_up_is_not_repeated_and_gets_advice():
    async def test(cluster):
        owner, _ = await start_web(cluster, web_with(score))
        assert (await post(owner, "/rooms/score?key=hall")).json() == 1

    summary = summary_of(test, only="crash after a commit")
    assert summary.startswith("no verdict")
    assert "try the next node" in summary
    assert "not tried: failed calls and overlaps during the test's own requests" in summary
