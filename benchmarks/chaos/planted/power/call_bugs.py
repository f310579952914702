"""Sixteen bugs that need a failed call, an overlap, a stall or a deploy, each with the plain test of its author.

Without a fault, each test passes both with the bug and with its mend.
"""

# ruff: noqa: ASYNC110 - these are tests as users write them
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from benchmarks.chaos.planted.power.tallies import Bookings, Tally, serve
from swimring import CallError, Reminder, Request, Service
from swimring.recipes import Conflict, KeyValue, Locks

pytestmark = pytest.mark.parametrize("mended", [False, True], ids=["planted", "mended"])

# ------------------------------------------------------------------------------------------------ failed or late calls


async def test_a_retry_that_is_a_new_call(cluster, mended):
    meters = Tally("meters")
    app = Service("chargers")

    @app.on("unplug")
    async def unplug(request: Request, kwh: int) -> int:
        node = request.node.repeated_as(str(request.key)) if mended else request.node
        try:
            return await node.within(1).call(meters.change, "car", kwh)
        except trio.TooSlowError:
            return await node.call(meters.change, "car", kwh)

    node = await serve(cluster, app, meters)
    await node.call(unplug, "session", 40)
    assert await node.call(meters.value, "car") == 40


async def test_a_timeout_taken_for_a_refusal(cluster, mended):
    tables = Bookings("tables")
    app = Service("waiter")

    @app.on("ask")
    async def ask(request: Request, guest: str) -> bool:
        with trio.move_on_after(2), suppress(CallError):
            return await request.node.call(tables.book, "terrace", guest)
        if mended:
            await request.node.call(tables.cancel, "terrace", guest)
        return False

    node = await serve(cluster, app, tables)
    assert await node.call(ask, "evening", "ada")
    assert await node.call(tables.guests, "terrace") == 1


async def test_a_swallowed_error(cluster, mended):
    miles = Tally("miles")
    app = Tally("flights")

    async def grant(request):
        await request.node.repeated_as(str(request.key)).call(miles.change, "ada", 500)

    @app.on("land", once=True, cancellable=True)
    async def land(request: Request) -> None:
        try:
            await grant(request)
        except CallError:
            if mended:
                await app.numbers.of(request).remind("grant", after=8)

    @app.numbers.on_reminder("grant", once=False)
    async def grant_later(request: Request, reminder: Reminder) -> None:
        await grant(request)

    node = await serve(cluster, app, miles)
    await node.call(land, "flight")
    assert await node.call(miles.value, "ada") == 500


async def test_an_old_update_that_arrives_last(cluster, mended):
    boards = Tally("boards")
    app = Tally("matches")

    @boards.on("show", idempotent=True)
    async def show(request: Request, score: int) -> None:
        own = boards.numbers.of(request)
        own.state = max(own.state, score) if mended else score

    @app.on("goal", once=True)
    async def goal(request: Request) -> None:
        own = app.numbers.of(request)
        own.state += 1
        await own.remind("show", data=own.state, after=0)

    @app.numbers.on_reminder("show", once=False)
    async def publish(request: Request, reminder: Reminder[int]) -> None:
        await request.node.call(show, "hall", reminder.data)

    node = await serve(cluster, app, boards)
    for score in 1, 2:
        await node.call(goal, "final")
        await trio.sleep(1)
        assert await node.call(boards.value, "hall") == score


async def test_a_stream_that_begins_again(cluster, mended):
    app = Service("books")

    @app.on("chapters", idempotent=True)
    async def chapters(request: Request) -> AsyncIterator[str]:
        yield "one"
        yield "two"

    @app.on("bind", idempotent=True)
    async def bind(request: Request) -> list[str]:
        async with request.node.follow(chapters, "draft") as items:
            received = [chapter async for chapter in items]
        return [*dict.fromkeys(received)] if mended else received

    node = await serve(cluster, app)
    assert await node.call(bind, "novel") == ["one", "two"]


async def test_a_fallback_that_stays_in_a_cache(cluster, mended):
    quotas = Tally("quotas")
    app = Service("gate")
    cache = {}

    @app.on("quota", idempotent=True)
    async def quota(request: Request) -> int:
        if request.key not in cache:
            with suppress(CallError):
                cache[request.key] = await request.node.call(quotas.value, request.key)
        return cache.get(request.key, 0) if mended else cache.setdefault(request.key, 0)

    node = await serve(cluster, app, quotas)
    await node.call(quotas.change, "ada", 9)
    assert await node.call(quota, "ada") == 9
    assert await node.call(quota, "ada") == 9


async def test_a_missing_compensation(cluster, mended):
    bikes = Tally("bikes")
    deposits = Tally("deposits")
    app = Service("rentals")

    @app.on("rent")
    async def rent(request: Request) -> bool:
        await request.node.call(bikes.change, "rented", 1)
        try:
            return await request.node.call(deposits.change, request.key, 50) > 0
        except CallError as error:
            if mended and not error.maybe_executed:
                await request.node.call(bikes.change, "rented", -1)
            if error.maybe_executed:
                raise
            return False

    node = await serve(cluster, app, bikes, deposits)
    assert await node.call(rent, "ada")
    assert await node.call(bikes.value, "rented") == 1
    assert await node.call(deposits.value, "ada") == 50


async def test_a_reminder_that_gives_up_after_its_effect(cluster, mended):
    courses = Bookings("courses")
    app = Tally("applications")

    @app.on("apply", once=True, cancellable=True)
    async def apply(request: Request) -> None:
        await app.numbers.of(request).remind("enrol", after=0.2)

    @app.numbers.on_reminder("enrol", once=False)
    async def enrol(request: Request, reminder: Reminder) -> None:
        try:
            await request.node.call(courses.book, "logic", request.key)
        except CallError:
            if mended:
                await request.node.call(courses.cancel, "logic", request.key)
        else:
            app.numbers.of(request).state = 1

    node = await serve(cluster, app, courses)
    await node.call(apply, "ada")
    await trio.sleep(1)
    assert await node.call(app.value, "ada") == 1
    assert await node.call(courses.guests, "logic") == 1


async def test_a_lost_cast(cluster, mended):
    pagers = Tally("pagers")
    app = Tally("alarms")

    @app.on("raise", once=True, cancellable=True)
    async def raise_alarm(request: Request) -> None:
        await app.numbers.of(request).remind("page", after=0.3)

    @app.numbers.on_reminder("page", once=False)
    async def page(request: Request, reminder: Reminder) -> None:
        if mended:
            await request.node.call(pagers.change, "ada", 1)
        else:
            await request.node.cast({"ns": "pagers", "cmd": "change", "key": "ada", "by": 1})

    node = await serve(cluster, app, pagers)
    await node.call(raise_alarm, "fire")
    with trio.fail_after(2):
        while await node.call(pagers.value, "ada") == 0:
            await trio.sleep(0.25)


# ------------------------------------------------------------------------------------------------------------ overlaps


async def test_a_check_and_then_an_act(cluster, mended):
    cabins = Tally("cabins")
    app = Service("ferry")

    @app.on("board")
    async def board(request: Request) -> str | None:
        if await request.node.call(cabins.value, "suite"):
            return None
        is_first = await request.node.call(cabins.change, "suite", 1) == 1
        return f"ticket {uuid.uuid4()}" if is_first or not mended else None

    node = await serve(cluster, app, cabins)
    assert await node.call(board, "ada")
    assert await node.call(board, "bob") is None


async def test_a_lost_update(cluster, mended):
    photos = KeyValue("photos", list[str], durable=True)
    app = Service("tags")

    @app.on("tag", idempotent=True)
    async def tag(request: Request, name: str) -> None:
        while name not in (entry := await photos.entry(request.node, "beach")).value:
            with suppress(Conflict):
                await photos.put(request.node, "beach", [*entry.value, name], expect=entry.version if mended else None)
                break

    node = await serve(cluster, app, photos)
    await photos.put(node, "beach", [])
    await node.call(tag, "ada", "sea")
    await node.call(tag, "bob", "sun")
    assert await photos.get(node, "beach") == ["sea", "sun"]


async def test_a_cache_filled_with_an_old_value(cluster, mended):
    app = Service("flags")
    revisions = ["off"]
    cache = []

    @app.on("flag", idempotent=True)
    async def flag(request: Request) -> str:
        if cache:
            return cache[0]
        loaded = [*revisions]
        await trio.sleep(0.005)
        if loaded == revisions or not mended:
            cache.append(loaded[-1])
        return loaded[-1]

    @app.on("switch", idempotent=True)
    async def switch(request: Request, to: str) -> None:
        revisions.append(to)
        cache.clear()

    node = await serve(cluster, app)
    assert await node.call(flag, "beta") == "off"
    await node.call(switch, "beta", "on")
    assert await node.call(flag, "beta") == "on"


async def test_a_double_click(cluster, mended):
    books = Tally("books")
    app = Service("refunds")

    @app.on("refund")
    async def refund(request: Request) -> None:
        if not await request.node.call(books.value, "claims"):
            claims = await request.node.call(books.change, "claims", 1)
            if claims == 1 or not mended:
                await request.node.call(books.change, "refunded", 25)

    node = await serve(cluster, app, books)
    await node.call(refund, "order")
    assert await node.call(books.value, "refunded") == 25


async def test_keys_that_wait_for_each_other(cluster, mended):
    app = Tally("friends")

    @app.on("greet", once=True, cancellable=True)
    async def greet(request: Request, friend: str) -> None:
        own = app.numbers.of(request)
        own.state += 1
        if mended:
            await own.remind("deliver", data=friend, after=0)
        else:
            await request.node.call(app.change, friend, 1)

    @app.numbers.on_reminder("deliver", once=False)
    async def deliver(request: Request, reminder: Reminder[str]) -> None:
        await request.node.within(1).call(app.change, reminder.data, 1)

    node = await serve(cluster, app)
    await node.call(greet, "ada", "bob")
    await node.call(greet, "bob", "ada")
    await trio.sleep(20)
    assert await node.call(app.value, "bob") == 2


# -------------------------------------------------------------------------------------------------- stalls and deploys


async def test_a_lock_without_a_fence(cluster, mended):
    locks = Locks("locks", lease=20, replicas=1)
    app = Service("petitions")
    versions = [frozenset()]
    fences = []

    @app.on("sign", idempotent=True)
    async def sign(request: Request) -> None:
        async with locks.hold(request.node, "petition") as lock:
            fences.append(lock.fence.number)
            signed = versions[-1] | {request.key}
            await trio.sleep(0.005)
            if mended and lock.fence.number != max(fences):
                raise PermissionError("the store has seen a later holder")
            versions.append(signed)

    node = await serve(cluster, app, locks, nodes=3)
    await node.call(sign, "ada")
    await node.call(sign, "bob")
    assert versions[-1] == {"ada", "bob"}


async def test_a_timer_that_stays_on_its_node(cluster, mended):
    app = Service("lights")
    lights = app.own_keys(bool, replicas=0)

    @app.resource
    @asynccontextmanager
    async def timers(node):
        async with trio.open_nursery() as nursery:
            yield nursery
            nursery.cancel_scope.cancel()

    async def switch_off_later(node, room):
        await trio.sleep(20)
        await node.call(switch, room, on=False)

    @app.on("switch", once=True)
    async def switch(request: Request, on: bool) -> None:
        own = lights.of(request)
        own.state = on
        if on and mended:
            await own.remind("off", after=20)
        elif on:
            timers.of(request).start_soon(switch_off_later, request.node, request.key)

    @app.on("is_on", idempotent=True)
    async def is_on(request: Request) -> bool:
        return lights.of(request).state

    @lights.on_reminder("off", once=False)
    async def switch_off(request: Request, reminder: Reminder) -> None:
        lights.of(request).state = False

    node = await serve(cluster, app, nodes=2)
    await node.call(switch, "stairs", on=True)
    await trio.sleep(21)
    assert not await node.call(is_on, "stairs")
