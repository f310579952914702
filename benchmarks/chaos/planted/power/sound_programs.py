"""Programs without a bug, whose plain tests are easy to fail by a fault.

Two assert more than their programs promise, and fail by a crash: that a cast arrives, and that a fake is called once.
Each other failure is a false alarm.
"""

# ruff: noqa: TID251, ASYNC110 - these are programs as users write them
import time
import uuid
from contextlib import suppress

import pytest
import trio

from benchmarks.chaos.planted.power.kit import outside
from benchmarks.chaos.planted.power.tallies import Bookings, Tally, serve
from swimring import CallError, Reminder, Request, Service
from swimring.recipes import Cache, Locks, Step, WorkflowRun, Workflows

# ------------------------------------------------------------------------------------------------ fallbacks on purpose


async def test_a_fallback_price(cluster):
    discounts = Tally("discounts")
    app = Service("fares")

    @app.on("fare", idempotent=True)
    async def fare(request: Request) -> int:
        with suppress(CallError):
            return 20 - await request.node.within(1).call(discounts.value, request.key)
        return 20

    node = await serve(cluster, app, discounts)
    await node.call(discounts.change, "ada", 5)
    assert await node.call(fare, "ada") == 15


async def test_the_last_known_value(cluster):
    sensors = Tally("sensors")
    app = Tally("displays")

    @app.on("refresh", idempotent=True)
    async def refresh(request: Request) -> int:
        with suppress(CallError):
            app.numbers.of(request).state = await request.node.call(sensors.value, "roof")
        return app.numbers.of(request).state

    node = await serve(cluster, app, sensors)
    for degrees in 10, 20:
        await node.call(sensors.change, "roof", 10)
        assert await node.call(refresh, "hall") == degrees


@pytest.mark.parametrize("checked", ["notification", "cast", "neither"])
async def test_best_effort(cluster, checked):
    counts = Tally("counts")
    app = Tally("videos")

    @app.on("play", once=True, cancellable=True)
    async def play(request: Request) -> str:
        with suppress(CallError):
            await request.node.call(counts.change, "notification", 1)
        with suppress(CallError):
            await request.node.cast({"ns": "counts", "cmd": "change", "key": "cast", "by": 1})
        return "playing"

    node = await serve(cluster, app, counts)
    assert await node.call(play, "clip") == "playing"
    await trio.sleep(1)
    assert checked == "neither" or await node.call(counts.value, checked) > 0


async def test_a_retry_loop(cluster):
    lanes = Bookings("lanes")
    app = Service("pool")

    @app.on("enter", idempotent=True)
    async def enter(request: Request) -> bool:
        for pause in 0.1, 0.2, 0.4:
            with suppress(CallError):
                return await request.node.within(1).call(lanes.book, "fast", request.key)
            await trio.sleep(pause)
        return False

    node = await serve(cluster, app, lanes)
    assert await node.call(enter, "ada")
    assert await node.call(lanes.guests, "fast") == 1


async def test_a_partial_result(cluster):
    queues = Tally("queues")
    app = Service("overview")

    @app.on("lengths", idempotent=True)
    async def lengths(request: Request) -> list[int]:
        answers = await request.node.within(1).call_many(queues.value, ["north", "south"])
        return [answer.value for answer in answers.values() if answer.error is None]

    node = await serve(cluster, app, queues)
    assert await node.call(lengths, "all") == [0, 0]


# ---------------------------------------------------------------------------------------------- repairs that come later


@pytest.mark.parametrize("museum", ["open", "closed"])
async def test_a_saga(cluster, museum):
    places = Bookings("places")
    app = Tally("tours")

    @app.on("plan", once=True, cancellable=True)
    async def plan(request: Request) -> bool:
        with suppress(CallError):
            await request.node.call(places.book, "bus", request.key)
            if await request.node.call(places.book, museum, request.key):
                return True
        await app.numbers.of(request).remind("undo", after=0)
        return False

    @app.numbers.on_reminder("undo", once=False)
    async def undo(request: Request, reminder: Reminder) -> None:
        for place in museum, "bus":
            await request.node.call(places.cancel, place, request.key)

    node = await serve(cluster, app, places)
    assert await node.call(plan, "ada") == (museum == "open")
    await trio.sleep(1)
    assert await node.call(places.guests, "bus") == (museum == "open")


async def test_a_workflow_that_undoes_its_steps(cluster):
    stamps = Tally("stamps")
    couriers = Bookings("couriers")
    flows = Workflows("parcels")

    async def hire(step: Step, depot: str) -> bool:
        with trio.move_on_after(20), suppress(CallError):
            return await step.node.call(couriers.book, depot, "parcel")
        return False

    @flows.workflow("send")
    async def send(run: WorkflowRun, depot: str) -> bool:
        await run.call(stamps.change, "used", 3)
        if await run.step(hire, depot):
            return True
        await run.call(couriers.cancel, depot, "parcel")
        await run.call(stamps.change, "used", -3)
        return False

    node = await serve(cluster, flows, stamps, couriers)
    for depot in "open", "closed":
        await send.start(node, depot, depot)
        assert await send.result(node, depot) == (depot == "open")
    assert await node.call(stamps.value, "used") == 3


class Unavailable(Exception):
    pass


async def test_a_refusal_that_is_undone_and_raised(cluster):
    places = Bookings("places")
    app = Service("desk", errors=[Unavailable])

    @app.on("arrive")
    async def arrive(request: Request) -> None:
        await request.node.call(places.book, "room", request.key)
        try:
            await request.node.call(places.book, "garage", request.key)
        except CallError:
            for place in "garage", "room":
                await request.node.call(places.cancel, place, request.key)
            raise Unavailable from None

    node = await serve(cluster, app, places)
    await node.call(arrive, "ada")
    assert await node.call(places.guests, "room") == await node.call(places.guests, "garage") == 1


async def test_a_pending_answer(cluster):
    seats = Bookings("seats")
    app = Tally("tickets")

    @app.on("buy", once=True, cancellable=True)
    async def buy(request: Request) -> str:
        with suppress(CallError, trio.TooSlowError):
            await request.node.within(2).call(seats.book, "stalls", request.key)
            return "booked"
        await app.numbers.of(request).remind("book", after=15)
        return "pending"

    @app.numbers.on_reminder("book", once=False)
    async def book(request: Request, reminder: Reminder) -> None:
        await request.node.call(seats.book, "stalls", request.key)

    node = await serve(cluster, app, seats)
    with trio.fail_after(5):
        assert await node.call(buy, "ada") == "booked"
        assert await node.call(seats.guests, "stalls") == 1


async def test_a_test_that_polls(cluster):
    trays = Tally("trays")
    app = Tally("printers")

    @app.on("submit", once=True, cancellable=True)
    async def submit(request: Request, pages: int) -> None:
        await app.numbers.of(request).remind("print", data=pages, after=0)

    @app.numbers.on_reminder("print", once=False)
    async def print_pages(request: Request, reminder: Reminder[int]) -> None:
        await trio.sleep(0.3)
        await request.node.within(2).call(trays.change, "out", reminder.data)

    node = await serve(cluster, app, trays)
    for total in 4, 8:
        await node.call(submit, "office", 4)
        with trio.fail_after(60):
            while await node.call(trays.value, "out") != total:
                await trio.sleep(0.2)


# ------------------------------------------------------------------------------------------------------ fakes and time


async def test_an_idempotency_key(cluster):
    app = Tally("invoices")
    posted = {}

    @app.on("post", once=True, cancellable=True)
    async def post(request: Request) -> None:
        app.numbers.of(request).state = await outside(posted.setdefault, request.key, 80)

    await (await serve(cluster, app)).call(post, "march")
    assert [*posted.values()] == [80]


async def test_a_count_of_the_calls_of_a_fake(cluster):
    app = Tally("routes")
    asked = []

    @app.on("length", idempotent=True)
    async def length(request: Request) -> int:
        own = app.numbers.of(request)
        if not own.state:
            await outside(asked.append, request.key)
            own.state = 42
        return own.state

    node = await serve(cluster, app)
    assert await node.call(length, "home") == await node.call(length, "home")
    assert asked == ["home"]


async def test_a_cache_that_loads_once(cluster):
    loaded = []

    async def translate(word: str) -> str | None:
        await outside(loaded.append, word)
        return word.upper()

    words = Cache("words", str, load=translate, fresh_for=60)
    app = Service("menus")

    @app.on("title", idempotent=True)
    async def title(request: Request) -> str | None:
        return await words.get(request.node, "soup")

    node = await serve(cluster, app, words, nodes=2)
    assert [await node.call(title, menu) for menu in ("lunch", "dinner")] == ["SOUP", "SOUP"]
    assert loaded == ["soup"]


@pytest.mark.parametrize("checked", ["before and after", "after"])
async def test_an_expiry(cluster, checked):
    codes = Tally("codes")
    app = Service("doors")

    @codes.on("issue", once=True, cancellable=True)
    async def issue(request: Request) -> None:
        codes.numbers.of(request).state = 1234
        await codes.numbers.of(request).remind("expire", after=6)

    @codes.numbers.on_reminder("expire", once=False)
    async def expire(request: Request, reminder: Reminder) -> None:
        codes.numbers.of(request).state = 0

    @app.on("ring")
    async def ring(request: Request) -> None:
        await request.node.call(issue, "front")

    node = await serve(cluster, app, codes)
    await node.call(ring, "ada")
    await trio.sleep(5)
    assert checked == "after" or await node.call(codes.value, "front")
    await trio.sleep(2)
    assert await node.call(codes.change, "front", 0) == 0


async def test_a_measured_duration(cluster):
    app = Service("mirrors")

    @app.on("probe", idempotent=True)
    async def probe(request: Request) -> None:
        await trio.sleep(1)

    @app.on("probe_all", idempotent=True)
    async def probe_all(request: Request) -> None:
        async with trio.open_nursery() as nursery:
            for mirror in "east", "west":
                nursery.start_soon(request.node.call, probe, mirror)

    node = await serve(cluster, app)
    began = trio.current_time()
    await node.call(probe_all, "all")
    assert trio.current_time() - began < 1.5


# ---------------------------------------------------------------------------------------------------- harmless overlaps


@pytest.mark.parametrize("writers", ["one", "two"])
async def test_pages_of_records(cluster, writers):
    app = Tally("diaries")
    entries = app.numbers.records("entries", str)

    @app.on("write", once=True)
    async def write(request: Request, text: str) -> int:
        return entries.of(request).append(text)

    @app.on("page", idempotent=True, shared=True)
    async def page(request: Request) -> list[str]:
        return [entry.value for entry in await entries.of(request).page(limit=2)]

    node = await serve(cluster, app)
    async with trio.open_nursery() as nursery:
        if writers == "two":
            nursery.start_soon(node.call, write, "ada", "rain")
            await trio.sleep(0.5)
        else:
            await node.call(write, "ada", "rain")
        await node.call(write, "ada", "sun")
    assert await node.call(page, "ada") == ["rain", "sun"]


async def test_random_ids_and_times(cluster):
    places = Tally("places")
    app = Service("queue")
    drawn = []

    @app.on("draw")
    async def draw(request: Request) -> tuple[int, str, float]:
        ticket = await request.node.call(places.change, "last", 1), uuid.uuid4().hex, time.time()
        await outside(drawn.append, request.key)
        return ticket

    node = await serve(cluster, app, places)
    assert (await node.call(draw, "ada"))[0] == 1
    assert (await node.call(draw, "bob"))[0] == 2
    assert drawn == ["ada", "bob"]


async def test_a_conflict_that_is_refused(cluster):
    app = Service("branches")
    commits = []

    @app.on("push")
    async def push(request: Request) -> str:
        if await outside(len, commits) != len(commits):
            return "rejected"
        commits.append(request.key)
        return "pushed"

    node = await serve(cluster, app)
    assert await node.call(push, "ada") == await node.call(push, "bob") == "pushed"
    assert len(commits) == 2


async def test_a_read_of_a_half_done_move(cluster):
    shelves = Tally("shelves")
    app = Tally("stores")

    @app.on("move", once=True, cancellable=True)
    async def move(request: Request) -> None:
        for shelf, change in ("back", -4), ("front", 4):
            await request.node.call(shelves.change, shelf, change)

    @app.on("count", idempotent=True)
    async def count(request: Request) -> int:
        return sum([await request.node.call(shelves.value, shelf) for shelf in ("back", "front")])

    node = await serve(cluster, app, shelves)
    await node.call(move, "morning")
    assert await node.call(count, "evening") == 0


async def test_a_lock_with_a_fence(cluster):
    locks = Locks("locks", durable=True)
    app = Service("rotas")
    rota = {0: frozenset()}

    @app.on("join", idempotent=True)
    async def join(request: Request) -> None:
        async with locks.hold(request.node, "rota") as lock:
            names = rota.setdefault(lock.fence.number, rota[max(rota)])
            await trio.sleep(0.02)
            if lock.fence.number != max(rota):
                raise PermissionError("the store has seen a later holder")
            rota[lock.fence.number] = names | {request.key}

    node = await serve(cluster, app, locks, nodes=2)
    async with trio.open_nursery() as nursery:
        for name in "ada", "bob":
            nursery.start_soon(node.call, join, name)
    assert rota[max(rota)] == {"ada", "bob"}


@pytest.mark.parametrize("handler", ["waits", "does not wait"])
async def test_keys_in_memory(cluster, handler):
    app = Service("laps")
    laps = app.own_keys(int, replicas=0)

    @app.on("lap", once=False)
    async def lap(request: Request) -> int:
        if handler == "waits":
            await trio.sleep(0.005)
        laps.of(request).state += 1
        return laps.of(request).state

    node = await serve(cluster, app, nodes=2)
    assert await node.call(lap, "ada") == 1
    assert await node.call(lap, "ada") == 2
