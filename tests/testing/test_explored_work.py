"""Explorations of stored work: a write amid it, a sent call that is overtaken, and an error that it swallows."""

from contextlib import suppress
from uuid import uuid4

import pytest
import trio

from swimring import CallError, DueBatch, DueRecord, Later, Reminder, Request, Service
from tests.support.suite.explorations import is_quiet, start, summary_of, verdict_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_recovery")]


def album(store, *, is_reminder=False, photos=1, marks=False, is_timed=False):
    """The work reads the tags, waits, and lets ``store(tags, known)`` add its own."""

    async def test(cluster):
        app = Service("albums")
        albums = app.own_keys(list[str], durable=True)
        queue = albums.records("photos", int)
        durations = []

        @app.on("add", once=True)
        async def add(request: Request) -> None:
            if is_reminder:
                await albums.of(request).remind("classify", after=1)
            for photo in range(0 if is_reminder else photos):
                queue.of(request).append(photo)

        @app.on("tag", once=True)
        async def tag(request: Request, word: str) -> int:
            own = albums.of(request)
            own.state = [word] if word == "reset" else [*own.state, word + "?" * own.state.count("busy")]
            return len(own.state)

        @app.on("tags", idempotent=True)
        async def tags(request: Request) -> tuple[list[str], str, list[float]]:
            return sorted(albums.of(request).state), str(uuid4()), durations * is_timed

        @queue.consume(once=False)
        async def classify(request: Request, record: DueRecord[int]) -> None:
            own = albums.of(request)
            if marks:
                async with own.turn():
                    own.state.append("busy")
            known = list(own.view)
            began = trio.current_time()
            await trio.sleep(0.1)
            durations.append(round(trio.current_time() - began, 1))
            async with record.finish():
                own.state = [word for word in store(own.state, known) if word != "busy"]

        @albums.on_reminder("classify", shared=True)
        async def classify_later(request: Request, reminder: Reminder) -> None:
            await request.node.call(finish, "june", albums.of(request).view)

        @app.on("finish", once=True)
        async def finish(request: Request, known: list[str]) -> None:
            albums.of(request).state = store(albums.of(request).state, known)

        node = await start(cluster, app)
        await node.call(add, "june")
        await trio.sleep(2)
        await cluster.settled(consumers=True)
        assert (await node.call(tags, "june"))[0] == ["beach"] * photos
        word = "family" if photos == 1 else "reset"
        await node.call(tag, "june", word)
        assert (await node.call(tags, "june"))[0] == (["beach", word] if photos == 1 else [word])

    return test


def overwrite(tags, known):
    return [*known, "beach"]


def append(tags, known):
    return [*tags, "beach"]


def compare(tags, known):
    return [*tags, "beach" if tags == known else "to review"]


@pytest.mark.parametrize("is_reminder", [False, True])
def test_work_that_stores_what_it_has_read_without_the_turn_fails(is_reminder):
    summary = summary_of(album(overwrite, is_reminder=is_reminder), only="race")
    assert "fails with a write amid stored work" in summary
    assert "meanwhile another caller sends albums tag 'june'" in summary
    assert is_quiet(summary_of(album(append, is_reminder=is_reminder), only="race"))


def test_a_write_may_come_between_two_records():
    test = album(append, photos=3)
    assert verdict_of(test, "race at classify+8 #2 with call 3") == "survived"


def test_work_that_notices_the_write_may_end_otherwise_than_in_either_order():
    assert verdict_of(album(compare), "race at classify+8 #1 with call 3").startswith("the program notices")


def test_an_answer_may_say_how_long_the_work_took():
    verdict = verdict_of(album(append, is_timed=True), "race at classify+8 #1 with call 3")
    assert verdict.endswith("from the delay alone")


def test_work_that_has_stored_a_part_of_itself_only_warns():
    summary = summary_of(album(append, marks=True), only="race at classify+8", is_strict=True)
    assert "warns with a write amid stored work" in summary
    assert "fails with" not in summary


def articles(*, withdraws_by):
    async def test(cluster):
        app = Service("articles")
        keys = app.own_keys(int, durable=True, sends=True)

        @app.on("put", once=True)
        async def put(request: Request, version: int) -> None:
            own = keys.of(request)
            own.state = max(own.state, version) if withdraws_by == "version" else version

        @app.on("review", once=True)
        async def review(request: Request, version: int) -> None:
            await keys.of(request).send(put, "shelf", version)

        @app.on("publish", once=True)
        async def publish(request: Request) -> None:
            await keys.of(request).send(review, "desk", 1)

        @app.on("withdraw", once=True)
        async def withdraw(request: Request) -> None:
            await keys.of(request).send(*((review, "desk") if withdraws_by == "same way" else (put, "shelf")), 2)

        @app.on("shown", idempotent=True)
        async def shown(request: Request) -> int:
            return keys.of(request).state

        node = await start(cluster, app)
        for handler, version in (publish, 1), (withdraw, 2):
            await node.call(handler, "a1")
            await cluster.settled(sent_calls=True)
            assert await node.call(shown, "shelf") == version

    return test


def test_a_program_that_relies_on_the_order_of_two_ways_gets_a_warning():
    summary = summary_of(articles(withdraws_by="other way"), 2, only="overtake")
    assert "warns with a sent call that is overtaken" in summary
    assert "1 instead of 2" in summary
    assert "even a strict search only warns" not in summary


@pytest.mark.parametrize("withdraws_by", ["same way", "version"])
def test_one_way_or_a_version_keeps_the_order(withdraws_by):
    assert is_quiet(summary_of(articles(withdraws_by=withdraws_by), 2, only="overtake", is_strict=True))


def points(on_error, *, is_sent=False):
    async def test(cluster):
        app = Service("points")
        keys = app.own_keys(list[str], durable=True, sends=True)
        sales = keys.records("sales", str)

        @app.on("sell", once=True)
        async def sell(request: Request) -> None:
            if is_sent:
                await keys.of(request).send(pass_on, "desk")
            else:
                sales.of(request).append("ada")

        @app.on("pass_on", idempotent=True)
        async def pass_on(request: Request) -> None:
            with suppress(CallError):
                await request.node.call(credit, "ada")

        @app.on("credit", once=True)
        async def credit(request: Request) -> None:
            keys.of(request).state.append("point")

        @app.on("read", idempotent=True)
        async def read(request: Request) -> list[str]:
            return keys.of(request).state

        @sales.consume(batch=True)
        async def award(request: Request, batch: DueBatch[str]) -> None:
            results = await request.node.call_many(credit, [record.value for record in batch])
            async with batch.finish():
                if any(result.error for result in results.values()):
                    on_error(keys.of(request).state)

        node = await start(cluster, app)
        await node.call(sell, "shop")
        await trio.sleep(1)
        assert [await node.call(read, key) for key in ("ada", "shop")] == [["point"], []]

    return test


def try_later(notes):
    raise Later(600)


@pytest.mark.parametrize(
    ("test", "verdict"),
    [
        pytest.param(points(lambda notes: None), "fails with", id="a batch ignores it"),
        pytest.param(points(None, is_sent=True), "fails with", id="a sent call ignores it"),
        pytest.param(points(lambda notes: notes.append("failed")), "warns with", id="the batch stores its failure"),
        pytest.param(points(try_later), "warns with", id="it repairs that after ten minutes"),
    ],
)
def test_an_error_that_stored_work_swallows_for_good_fails(test, verdict):
    summary = summary_of(test, only="refuse at the call of points credit")
    assert f"{verdict} Unreachable" in summary
    assert ("stored work has no caller" in summary) is (verdict == "fails with")
    assert 'swimring_accept("points credit")' in summary
