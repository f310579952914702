"""Explorations that look again, retry late, never retry, or break a stream across a write; and what reports say."""

import re

import pytest
import trio

from swimring import DueRecord, Reminder, Request, Service, open_node
from swimring.testing.exploration.search.faults import PointFault
from tests.support.suite.explorations import is_quiet, script_of, start, summary_of, verdict_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_recovery")]


@pytest.mark.parametrize(
    "text",
    [
        "overlap at rename+2 #1 with call 2 twice",
        "overlap at rename+2 #1 with call 2 twice slowly",
        "retry at the reply of game score from the test #1 with call 2",
        "leave at book+3 #1",
        "orphan at the reply of desk mark from book+2 #1",
        "break at the open stream of feed watch from mirror+2 #2 until call 2",
        "race at the turn of classify+5 #1 with call 2",
        "overtake at the call of shelf put from swimring #1 with call 2",
    ],
)
def test_the_text_of_a_fault_is_read_back(text):
    assert str(PointFault.read(text)) == text


def profile_with_cache(*, clears_last):
    async def test(cluster):
        app, names, cache = Service("profiles"), {"u1": "Ann"}, {}

        @app.on("rename", idempotent=True)
        async def rename(request: Request, name: str) -> None:
            cache.clear()
            await trio.sleep(0.01)
            names[request.key] = name
            if clears_last:
                cache.clear()

        @app.on("name", idempotent=True)
        async def name(request: Request) -> str:
            return cache.setdefault(request.key, names[request.key])

        node = await start(cluster, app)
        await node.call(rename, "u1", "Anna")
        assert await node.call(name, "u1") == "Anna"

    return test


def test_a_read_that_has_overlapped_a_write_is_asked_again():
    summary = summary_of(profile_with_cache(clears_last=False), 4, only="overlap")
    assert "with call 2 twice" in summary
    assert re.search(r"after both have ended, the test sends profiles name 'u1' .* again, and gets 'Ann'", summary)
    assert is_quiet(summary_of(profile_with_cache(clears_last=True), 4, only="overlap"))


def scores(*, remembers, through_service=False):
    async def test(cluster):
        game, referee = Service("game"), Service("referee")
        rounds = game.own_keys(list[str], durable=True)

        @game.on("score", idempotent=True)
        async def score(request: Request, goal: str) -> int:
            goals = rounds.of(request).state
            if goal not in goals[-remembers:]:
                goals.append(goal)
            return len(goals)

        @referee.on("signal", idempotent=True)
        async def signal(request: Request, goal: str) -> int:
            return await request.node.call(score, "final", goal)

        @game.on("goals", idempotent=True)
        async def goals(request: Request) -> int:
            return len(rounds.of(request).state)

        node = await start(cluster, game, referee)
        for count, goal in enumerate(["header", "penalty"], 1):
            assert (
                await (node.call(signal, goal, goal) if through_service else node.call(score, "final", goal)) == count
            )
        assert await node.call(goals, "final") == 2

    return test


@pytest.mark.parametrize("through_service", [False, pytest.param(True, marks=pytest.mark.release)])
def test_the_next_write_comes_between_an_idempotent_write_and_its_retry(through_service):
    summary = summary_of(scores(remembers=1, through_service=through_service), only="retry")
    assert "fails with a lost reply and a late retry" in summary
    assert "assert 3 == 2" in summary
    assert is_quiet(summary_of(scores(remembers=100, through_service=through_service), only="retry"))


def lamp(*, expects_count):
    async def test(cluster):
        app = Service("lamps")
        lamps = app.own_keys(list[str], durable=True)

        @app.on("paint", idempotent=True)
        async def paint(request: Request, colour: str) -> None:
            if lamps.of(request).state[-1:] != [colour]:
                lamps.of(request).state.append(colour)

        @app.on("look", idempotent=True)
        async def look(request: Request) -> tuple[str, int]:
            return lamps.of(request).state[-1], len(lamps.of(request).state)

        node = await start(cluster, app)
        await node.call(paint, "hall", "red")
        await node.call(paint, "hall", "blue")
        colour, changes = await node.call(look, "hall")
        assert changes == 2 or not expects_count
        assert colour == "blue"

    return test


def test_a_setter_that_counts_its_changes_survives_a_late_retry():
    assert is_quiet(summary_of(lamp(expects_count=False), only="retry"))


def test_such_a_setter_only_warns_if_the_test_expects_its_count():
    summary = summary_of(lamp(expects_count=True), only="retry", is_strict=True)
    assert "warns with a lost reply and a late retry" in summary
    assert "fails with" not in summary


def test_a_write_that_counts_twice_fails_a_test_that_reads_after_each_write():
    async def test(cluster):
        app = Service("jars")
        jars = app.own_keys(list[int], durable=True)

        @app.on("drop", idempotent=True)
        async def drop(request: Request, coin: int) -> None:
            if jars.of(request).state[-1:] != [coin]:
                jars.of(request).state.append(coin)

        @app.on("total", idempotent=True)
        async def total(request: Request) -> int:
            return sum(jars.of(request).state)

        node = await start(cluster, app)
        for coin, expected in (10, 10), (50, 60):
            await node.call(drop, "tips", coin)
            assert await node.call(total, "tips") == expected

    assert "fails with a lost reply and a late retry" in summary_of(test, only="retry")


def trips(*, repairs_after=None, counts_on_each_call=False):
    async def test(cluster):
        agency, desk = Service("agency"), Service("desk")
        bookings = desk.own_keys(int, durable=True)

        @desk.on("mark", idempotent=True)
        async def mark(request: Request) -> None:
            own = bookings.of(request)
            own.state = 1
            if repairs_after and request.key == "flight":
                await own.remind("hotel", after=repairs_after)

        @bookings.on_reminder("hotel", shared=True)
        async def book_hotel(request: Request, reminder: Reminder) -> None:
            await request.node.call(mark, "hotel")

        @desk.on("marked", idempotent=True)
        async def marked(request: Request) -> int:
            return bookings.of(request).state

        @agency.on("book", idempotent=True)
        async def book(request: Request) -> None:
            await request.node.call(mark, "flight")
            await request.node.call(mark, "hotel")

        node = await start(cluster, agency, desk)
        await node.call(book, "rome")
        flight, hotel = await node.call(marked, "flight"), await node.call(marked, "hotel")
        assert flight == hotel
        assert flight or not counts_on_each_call

    return test


def test_work_that_a_caller_leaves_half_done_is_not_repaired_by_the_trial():
    summary = summary_of(trips(), 2, only="orphan", is_strict=True)
    assert "fails with a caller that leaves, and then a crash" in summary
    assert "half done" in summary
    assert "once=True and cancellable=False runs to its end" in summary


def test_half_done_work_only_warns_if_the_test_counts_on_each_of_its_calls():
    summary = summary_of(trips(counts_on_each_call=True), 2, only="leave", is_strict=True)
    assert "warns with a caller that leaves and never calls again" in summary
    assert "fails with" not in summary


@pytest.mark.parametrize("seconds", [600, 86_400])
def test_a_reminder_may_finish_such_work_much_later(seconds):
    assert is_quiet(summary_of(trips(repairs_after=seconds), 2, only="orphan", is_strict=True))


def mirror_of_stock(*, merges):
    async def test(cluster):
        stock, shop = Service("stock"), Service("shop")
        shelves = stock.own_keys(set[str], durable=True)
        mirrored = set()

        @stock.on("toggle", once=True)
        async def toggle(request: Request, item: str) -> None:
            shelves.of(request).state ^= {item}

        @stock.on("watch", idempotent=True)
        async def watch(request: Request):
            before = None
            async for _ in shelves.of(request).changes():
                items = shelves.of(request).view
                yield [before is None, sorted(items), sorted((before or set()) - items)]
                before = set(items)

        @shop.task
        async def mirror(node):
            async with node.follow(watch, "shelf") as updates:
                async for is_snapshot, present, removed in updates:
                    if is_snapshot and not merges:
                        mirrored.clear()
                    mirrored.update(present)
                    mirrored.difference_update(removed)

        node = await start(cluster, stock, shop)
        for _ in range(2):
            await trio.sleep(1)
            await node.call(toggle, "shelf", "tea")
        await trio.sleep(1)
        assert mirrored == set()

    return test


def test_a_followed_stream_is_broken_across_a_write():
    summary = summary_of(mirror_of_stock(merges=True), 2, only="break at the open", is_strict=True)
    assert "fails with StreamLost at the open stream of stock watch" in summary
    assert "#2 until call 2" in summary
    assert is_quiet(summary_of(mirror_of_stock(merges=False), 2, only="break at the open", is_strict=True))


def newsletter(*, has_key):
    async def test(cluster):
        app, mails = Service("news"), {}
        outbox = app.own_keys(int, durable=True).records("outbox", str)

        @app.on("post", once=True)
        async def post(request: Request, text: str) -> None:
            outbox.of(request).append(text)

        @outbox.consume(retry=[1])
        async def mail(request: Request, due: DueRecord[str]) -> None:
            mails[due.call_id if has_key else len(mails)] = due.value
            await trio.sleep(0.01)

        node = await start(cluster, app)
        await node.call(post, "weekly", "hello")
        await cluster.settled(sent_calls=True)
        await trio.sleep(1)
        assert [*mails.values()] == ["hello"]

    return test


def test_a_consumer_gets_faults_and_the_report_says_that_it_ran_again():
    summary = summary_of(newsletter(has_key=False), 2, only="crash at mail")
    assert "fails with a crash at" in summary
    assert re.search(r"afterwards `mail` \(\w+\.py:\d+\) runs again", summary)
    assert is_quiet(summary_of(newsletter(has_key=True), 2, only="crash at mail"))


def test_the_report_of_a_crash_says_that_work_was_not_begun_again():
    async def test(cluster):
        app, done = Service("jobs"), []

        @app.on("work")
        async def work(request: Request) -> None:
            await trio.sleep(0.1)
            done.append(request.key)

        node = await start(cluster, app)
        await node.cast({"ns": "jobs", "cmd": "work", "key": "a"})
        await trio.sleep(1)
        assert done == ["a"]

    assert re.search(r"`work` \(\w+\.py:\d+\) is cut off there", summary_of(test, only="crash at work"))


def test_a_node_that_the_test_opens_itself_has_points_at_its_turns():
    async def test(cluster):
        app = Service("tally")
        counts = app.own_keys(int, replicas=0)

        @app.on("add", idempotent=True)
        async def add(request: Request) -> None:
            async with counts.of(request).turn():
                counts.of(request).state = 1

        async def program():
            machine = {"network": cluster.network.at("desk"), "host": cluster.network.host("desk")}
            async with open_node(app, cluster="own", listen="127.0.0.1:7000", join=[], **machine) as node:
                await node.call(add, "k")

        await (await cluster.run("desk", program)).wait()

    assert any(point.startswith("at the turn of") and "add+" in point for point in script_of(test).passed)


def test_times_that_were_stored_before_an_overlap_are_the_same_in_the_serial_runs():
    app = Service("log")
    lines = app.own_keys(int, durable=True).records("lines", float, keep=60)

    @app.on("write", once=True)
    async def write(request: Request) -> None:
        lines.of(request).append(trio.current_time())

    @app.on("read", idempotent=True, shared=True)
    async def read(request: Request) -> list[float]:
        return [record.value for record in await lines.of(request).page()]

    async def test(cluster):
        node = (await cluster.start(3, app))[0].node
        await cluster.settled()
        await node.call(write, "k")
        await trio.sleep(3600)  # the clock skips this time
        await node.call(write, "k")
        assert len(await node.call(read, "k")) == 1
        await trio.sleep(100)
        assert await node.call(read, "k") == []

    assert verdict_of(test, "overlap at read+2 #1 with call 4") == "survived"


def test_an_overlap_that_brings_an_old_time_back_fails():
    app = Service("leases")
    leases = app.own_keys(dict[str, float], durable=True)

    @app.on("renew", once=True)
    async def renew(request: Request) -> float:
        leases.of(request).state["ends"] = trio.current_time() + 60
        return leases.of(request).state["ends"]

    @app.on("load", idempotent=True)
    async def load(request: Request) -> dict[str, float]:
        return leases.of(request).state

    @app.on("store", once=True)
    async def store(request: Request, lease: dict[str, float]) -> None:
        leases.of(request).state = lease

    @app.on("set_price")
    async def set_price(request: Request, price: float) -> None:
        lease = await request.node.call(load, "k")
        await trio.sleep(0.01)
        await request.node.call(store, "k", lease | {"price": price})  # this undoes a renewal

    async def test(cluster):
        node = (await cluster.start(2, app))[0].node
        await cluster.settled()
        first = await node.call(renew, "k")
        await trio.sleep(10)
        await node.call(set_price, price=5.0)
        await node.call(renew, "k")
        assert (await node.call(load, "k"))["ends"] > first + 5

    assert verdict_of(test, "overlap at set_price+3 #1 with call 3").startswith("fails")
