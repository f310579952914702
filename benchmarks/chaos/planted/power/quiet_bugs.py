"""Twelve bugs in resources, streams, fan-outs and background work, each with a plain test.

Several of them end in a hang or in another order of items, or need a fault that only an extra trial has. Without a
fault, each test passes both with the bug and with its mend.
"""

# ruff: noqa: ASYNC110 - these are tests as users write them
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext

import pytest
import trio

from benchmarks.chaos.planted.power.tallies import serve
from swimring import Reminder, Request, Service

pytestmark = pytest.mark.parametrize("mended", [False, True], ids=["planted", "mended"])

# ------------------------------------------------------------------------------------------------ resources of a node


async def test_an_answer_before_the_buffer_is_written(cluster, mended):
    app = Service("meters")
    archive = set()

    @app.resource
    @asynccontextmanager
    async def pending(node):
        readings = set()

        async def write_regularly():
            while True:
                await trio.sleep(2)
                archive.update(readings)
                readings.clear()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_regularly)
            yield readings
            nursery.cancel_scope.cancel()

    @app.on("report", idempotent=True)
    async def report(request: Request, kwh: int) -> None:
        pending.of(request).add(kwh)
        while mended and kwh not in archive:
            await trio.sleep(1)

    node = await serve(cluster, app)
    await node.call(report, None, 17)
    await trio.sleep(3)
    assert archive == {17}


async def test_a_permit_that_an_error_keeps(cluster, mended):
    app = Service("thumbnails")

    @app.resource
    def converters(node):
        return nullcontext(trio.Semaphore(1))

    @app.on("width", idempotent=True)
    async def width(request: Request) -> int:
        return 800

    @app.on("shrink", idempotent=True)
    async def shrink(request: Request) -> int:
        converter = converters.of(request)
        if mended:
            async with converter:
                return await request.node.call(width, request.key) // 4
        await converter.acquire()
        pixels = await request.node.call(width, request.key)
        converter.release()
        return pixels // 4

    node = await serve(cluster, app)
    assert await node.call(shrink, "cat.png") == 200


async def test_a_session_that_all_calls_share(cluster, mended):
    app = Service("payroll")

    @app.resource
    def sessions(node):
        return nullcontext({})

    @app.on("payslip", idempotent=True)
    async def payslip(request: Request, employee: str) -> str:
        session = {} if mended else sessions.of(request)
        session["user"] = employee
        await trio.sleep(0.03)
        return f"salary of {session['user']}"

    node = await serve(cluster, app, nodes=2)
    for employee in "ada", "bob":
        assert await node.call(payslip, None, employee) == f"salary of {employee}"


async def test_a_reply_that_a_cancelled_call_leaves_behind(cluster, mended):
    app = Service("profiles")

    @app.resource
    def connection(node):
        return nullcontext((trio.Lock(), deque()))

    @app.on("address", idempotent=True)
    async def address(request: Request, user: str) -> str:
        in_use, unread = connection.of(request)
        async with in_use:
            if mended:
                unread.clear()
            unread.append(f"{user}@example.org")
            await trio.sleep(0.05)
            return unread.popleft()

    node = await serve(cluster, app, nodes=2)
    for user in "ada", "bob":
        assert await node.call(address, None, user) == f"{user}@example.org"


# ------------------------------------------------------------------------------------------------------------ streams


async def test_a_gap_between_a_snapshot_and_its_subscription(cluster, mended):
    auctions = Service("auctions")
    bids = auctions.own_keys(list[int], durable=True)
    app = Service("screens")

    @auctions.on("bid", once=True)
    async def bid(request: Request, euros: int) -> None:
        bids.of(request).state.append(euros)

    @auctions.on("count", idempotent=True)
    async def count(request: Request) -> int:
        return len(bids.of(request).state)

    @auctions.on("later", idempotent=True, shared=True)
    async def later(request: Request, known: int | None) -> AsyncIterator[int]:
        async for state in bids.of(request).changes():
            if known is not None:
                for euros in state[known:]:
                    yield euros
            known = len(state)

    @app.on("show")
    async def show(request: Request) -> AsyncIterator[str]:
        known = await request.node.call(count, request.key)
        yield f"{known} so far"
        async with request.node.open(later, request.key, known if mended else None) as news:
            async for euros in news:
                yield f"{euros} euros"

    node = await serve(cluster, auctions, app)
    await node.call(bid, "vase", 10)
    async with node.open(show, "vase") as lines:
        assert await anext(lines) == "1 so far"
        await trio.sleep(1)
        await node.call(bid, "vase", 20)
        assert await anext(lines) == "20 euros"


def with_chapters():
    app = Service("books")

    @app.on("chapters", idempotent=True)
    async def chapters(request: Request) -> AsyncIterator[str]:
        for title in "begin", "middle", "end":
            await trio.sleep(0.02)
            yield title

    return app, chapters


async def test_half_a_download_that_stays_in_a_cache(cluster, mended):
    app, chapters = with_chapters()
    shelf = {}

    @app.on("borrow", idempotent=True)
    async def borrow(request: Request) -> list[str]:
        if request.key not in shelf:
            book = []
            try:
                async with request.node.open(chapters, request.key) as titles:
                    async for title in titles:
                        book += [title]
            finally:
                if not mended:
                    shelf[request.key] = book
            shelf[request.key] = book
        return shelf[request.key]

    node = await serve(cluster, app)
    assert await node.call(borrow, "novel") == ["begin", "middle", "end"]


async def test_a_followed_stream_that_is_counted_twice(cluster, mended):
    app, chapters = with_chapters()

    @app.on("length", idempotent=True)
    async def length(request: Request) -> int:
        async with request.node.follow(chapters, request.key) as titles:
            seen = [title async for title in titles]
        return len(set(seen) if mended else seen)

    node = await serve(cluster, app)
    assert await node.call(length, "novel") == 3


# ------------------------------------------------------------------------------------------------- fan-outs and pages


async def test_results_in_the_order_of_their_arrival(cluster, mended):
    app = Service("scans")

    @app.on("recognise", idempotent=True)
    async def recognise(request: Request, page: int) -> str:
        return f"page {page}"

    @app.on("read", idempotent=True)
    async def read(request: Request) -> list[str]:
        texts = {}

        async def read_page(page):
            texts[page] = await request.node.call(recognise, None, page)

        async with trio.open_nursery() as nursery:
            for page in 1, 2:
                nursery.start_soon(read_page, page)
                await trio.sleep(0.1)
        return [texts[page] for page in (sorted(texts) if mended else texts)]

    node = await serve(cluster, app)
    assert await node.call(read, "letter") == ["page 1", "page 2"]


async def test_a_silent_shard_that_counts_as_empty(cluster, mended):
    app = Service("albums")
    photos = {"beach", "hills", "blurred"}

    @app.on("cover", idempotent=True)
    async def cover(request: Request) -> str:
        return {"june": "beach", "july": "hills"}[request.key_text]

    @app.on("tidy", idempotent=True)
    async def tidy(request: Request) -> None:
        needed = set()
        for result in (await request.node.call_many(cover, ["june", "july"])).values():
            if result.error is None:
                needed.add(result.value)
            elif mended:
                raise result.error
        photos.intersection_update(needed)

    node = await serve(cluster, app)
    await node.call(tidy, None)
    assert photos == {"beach", "hills"}


async def test_pages_by_offset_beside_a_deletion(cluster, mended):
    app = Service("club")
    members = ["ada", "bob", "eve"]
    invited = set()

    @app.on("resign", idempotent=True)
    async def resign(request: Request) -> None:
        members[:] = [name for name in members if name != request.key]

    @app.on("invite", idempotent=True)
    async def invite(request: Request) -> None:
        done = []
        page = members[:2]
        while page:
            done += page
            await trio.sleep(0.2)
            rest = [name for name in members if name > done[-1]] if mended else members[len(done) :]
            page = rest[:2]
        invited.update(done)

    node = await serve(cluster, app)
    await node.call(invite, "party")
    await node.call(resign, "ada")
    assert invited >= {"bob", "eve"}


# ---------------------------------------------------------------------------------------------- work in the background


async def test_a_repeated_update_that_overwrites_a_newer_one(cluster, mended):
    app = Service("flights")
    versions = app.own_keys(int, durable=True)
    boards = Service("boards")
    shown = {"version": 0}

    @boards.on("display", idempotent=True)
    async def display(request: Request, version: int, gate: str) -> None:
        if version > shown["version"] or not mended:
            shown.update(version=version, gate=gate)

    @app.on("move", once=True)
    async def move(request: Request, gate: str) -> None:
        own = versions.of(request)
        own.state += 1
        await own.remind("announce", data=(own.state, gate), after=0)

    @versions.on_reminder("announce", once=False)
    async def announce(request: Request, reminder: Reminder[tuple[int, str]]) -> None:
        await request.node.within(1).call(display, "hall", *reminder.data)

    node = await serve(cluster, app, boards)
    for gate in "A1", "B7":
        await node.call(move, "to Oslo", gate)
    await trio.sleep(3)
    assert shown["gate"] == "B7"


async def test_a_mark_of_work_in_progress_that_outlives_a_crash(cluster, mended):
    app = Service("exports")
    stages = app.own_keys(str, durable=True)

    @app.on("order", once=True)
    async def order(request: Request) -> None:
        await stages.of(request).remind("pack", after=0.5)

    @stages.on_reminder("pack", once=False)
    async def pack(request: Request, reminder: Reminder) -> None:
        own = stages.of(request)
        if mended or own.state != "packing":
            own.state = "packing"
            await own.checkpoint()
            await trio.sleep(3)
            own.state = "ready"

    @app.on("stage", idempotent=True, shared=True)
    async def stage(request: Request) -> str:
        return stages.of(request).state

    node = await serve(cluster, app)
    await node.call(order, "ada")
    with trio.fail_after(20):
        while await node.call(stage, "ada") != "ready":
            await trio.sleep(2)
