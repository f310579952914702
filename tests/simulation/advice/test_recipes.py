"""The advice of the pages on recipes other than workflows, followed on an ordinary day."""

import math
from collections import Counter
from contextlib import suppress
from functools import partial

import pytest
import trio

from swimring import ConnectionLost, NodeView, Reminder, Request, Service
from swimring.recipes import (
    Cache,
    Conflict,
    KeyValue,
    Locked,
    LockLost,
    Locks,
    Presence,
    Registry,
    Run,
    Schedule,
    Sets,
    SortedSets,
    Topics,
)  # fmt: skip
from tests.support.simulation.ordinary_day import USERS, Day, Provider, Visit
from tests.support.suite.page_programs import program_of

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]


async def collect(block, items):
    async with block as stream:
        async for item in stream:
            items.append(item)


# -------------------------------------------------------------------------------------------------- stores and caches


async def test_conditional_writes_lose_nothing_and_watchers_end_with_the_newest_values(cluster):
    store, keys = KeyValue("kv", list[str], replicas=1), [f"settings/{number}" for number in range(4)]
    day = await Day.begin(cluster, store, is_full=True)  # copies in memory move on to a third server
    values, groups = [], []

    async def act(visit):
        key = day.dice.choice(keys)
        while True:
            entry = await store.entry(day.node, key)
            earlier, version = (entry.value, entry.version) if entry else ([], 0)
            with suppress(Conflict):
                return await store.put(day.node, key, [*earlier, visit.id], expect=version)

    watchers = [
        partial(collect, store.watch(day.node, keys[0]), values),
        partial(collect, store.watch_prefix(day.node, "settings/"), groups),
    ]
    await day.run(act, beside=watchers)
    stored = await store.get_many(day.node, keys)
    day.assert_each_counts_once(text for texts in stored.values() for text in texts)
    assert (values[-1], groups[-1]) == (stored[keys[0]], stored)


async def test_many_keys_are_written_changed_by_a_handler_listed_and_deleted(cluster):
    page = program_of("recipes/key-value.md", "class Profile", "async def spend")
    store = page.store
    day = await Day.begin(cluster, store)

    async def act(visit):
        keys = [f"{visit.id}/a", f"{visit.id}/b"]
        await store.put_many(day.node, dict.fromkeys(keys, page.Profile("Ada", 10)))
        assert await day.node.call(page.spend, keys[0], 3) == 7
        if visit.user == USERS[0]:
            assert sorted([key async for key in store.keys(day.node, prefix=f"{visit.id}/")]) == keys
        assert await store.delete_many(day.node, keys) == 2

    await day.run(act)


async def test_sets_are_combined_and_scores_count_once(cluster):
    tags, scores = Sets("tags", str, replicas=1), SortedSets("scores", str, replicas=1)
    day = await Day.begin(cluster, tags, scores)

    async def act(visit):
        await scores.increment(day.node, "game", visit.id, 1)
        assert await tags.add(day.node, visit.user, visit.id) == 1
        assert visit.id in await tags.difference(day.node, visit.user, visit.friend)

    await day.run(act)
    day.assert_each_counts_once(dict(await scores.top(day.node, "game", 1000)))
    day.assert_each_counts_once(await tags.union(day.node, *USERS))


async def test_a_cache_of_a_store_has_each_write_after_invalidate(cluster):
    store = KeyValue("kv", int, replicas=1)
    cache = Cache("cache", int, load=store.get, fresh_for=60, stale_for=3600, near_for=5)
    day = await Day.begin(cluster, store, cache)

    async def act(visit):
        key = f"page {visit.number % 4}"
        written = await store.add(day.node, key)
        await cache.invalidate(day.node, key)
        assert await cache.get(day.node, key) >= written

    await day.run(act)


async def test_callers_share_a_slow_load_and_get_its_declared_error_or_its_time_out(cluster):
    class DatabaseDown(Exception):
        pass

    async def render(key):
        await trio.sleep(100 if key == "slow" else 0.5)
        if key == "broken":
            raise DatabaseDown
        loads.append(key)
        return key

    async def act(visit):
        if visit.number % 4:
            assert await pages.get(day.node, "home") == "home"
        else:
            key, error = day.dice.choice([("slow", TimeoutError), ("broken", DatabaseDown)])
            with pytest.raises(error):
                await pages.get(day.node, key)

    pages, loads = Cache("pages", str, load=render, fresh_for=600, load_within=2, errors=[DatabaseDown]), []
    day = await Day.begin(cluster, pages)
    await day.run(act)
    assert len(loads) <= 2  # once more after the crash


async def test_a_created_value_replaces_a_cached_none_and_its_near_copies_after_invalidate(cluster):
    store = KeyValue("store", str, durable=True)
    pages = Cache("pages", str, load=store.get, fresh_for=60, stale_for=3600, near_for=5)
    app = Service("site")

    @app.on("show", idempotent=True)
    async def show(request: Request, page: str) -> str | None:
        return await pages.get(request.node, page)

    async def act(visit):
        assert await day.node.call(show, visit.user, visit.id) is None
        await store.put(day.node, visit.id, "new")
        await pages.invalidate(day.node, visit.id)
        assert await pages.get(day.node, visit.id) == "new"
        await trio.sleep(1.5)
        soon = await day.node.call(show, visit.user, visit.id)
        await trio.sleep(3.5)
        assert await day.node.call(show, visit.user, visit.id) == "new"
        return soon

    day = await Day.begin(cluster, store, pages, app)
    await day.run(act)
    assert [await act(Visit(-number, USERS[number], "")) for number in (1, 2, 3)] == ["new"] * 3, "on a quiet evening"


async def test_an_outbox_invalidates_a_cache_although_its_callers_give_up(cluster):
    app = Service("pages")
    pages = app.own_keys(int, durable=True)

    @app.on("edit", once=True)
    async def edit(request: Request) -> None:
        pages.of(request).state += 1
        await pages.of(request).remind("invalidate", after=0)

    @pages.on_reminder("invalidate", shared=True)
    async def invalidate(request: Request, reminder: Reminder) -> None:
        await cache.invalidate(request.node, request.key_text)

    @app.on("read", idempotent=True)
    async def read(request: Request) -> int:
        return pages.of(request).state

    async def load(node, key):
        return await node.call(read, key)

    async def act(visit):
        await day.node.call(edit, visit.user)
        await cache.get(day.node, visit.friend)

    cache = Cache("cache", int, load=load, fresh_for=3600)
    day = await Day.begin(cluster, app, cache)
    await day.run(act, evening=40)
    for user in USERS:
        assert await cache.get(day.node, user) == await load(day.node, user)


# ---------------------------------------------------------------------------------------- topics, presence, registry


@pytest.mark.parametrize("durable", [False, True])
async def test_subscribers_get_each_message_once_in_one_order_also_after_resuming(cluster, durable):
    news = Topics("news", str, keep=10, durable=durable)
    day = await Day.begin(cluster, news)
    steady, resumed = [], []

    async def resume():
        position = ""
        while True:
            async with news.subscribe(day.node, "room/7/#", after=position) as messages:
                with trio.move_on_after(2):
                    async for message in messages:
                        resumed.append(message)
                position = messages.position
            await trio.sleep(1)

    async def act(visit):
        topic = f"room/7/{visit.user}"
        async with news.subscribe(day.node, topic, last=10) as messages:
            await news.publish(day.node, topic, visit.id)
            while (await anext(messages)).payload != visit.id:
                pass

    await day.run(act, beside=[resume, partial(collect, news.subscribe(day.node, "room/7/+", "room/7/#"), steady)])
    assert [one.payload for one in steady] == [one.payload for one in resumed]
    day.assert_each_counts_once(one.payload for one in steady)


async def test_a_person_is_present_while_any_of_their_tabs_is_open(cluster):
    room, changes = Presence("room", str), []
    day = await Day.begin(cluster, room)

    async def act(visit):
        async with room.join(day.node, "lobby", visit.user, "reads") as me:
            await me.update("types")
            await trio.sleep(1)
            assert visit.user in await room.people(day.node, "lobby")

    async with room.join(day.node, "lobby", USERS[0], "stays"):
        await day.run(act, beside=[partial(collect, room.watch(day.node, "lobby"), changes)])
    assert all(USERS[0] in change.present for change in changes)
    assert changes[-1].present == {USERS[0]: "stays"}


async def test_the_time_of_the_last_contact_shows_a_phone_as_gone_although_it_is_read(cluster):
    contacts = KeyValue("contacts", float, forget_after=10, replicas=1)
    day = await Day.begin(cluster, contacts)
    await contacts.put(day.node, "silent phone", trio.current_time())

    async def act(visit):
        await contacts.put(day.node, visit.user, trio.current_time())
        times = await contacts.get_many(day.node, [visit.user, "silent phone"])
        return {name for name, time in times.items() if trio.current_time() - time < 10}

    await day.run(act)
    assert "silent phone" in day.answered[0].value
    assert day.answered[-1].value == {day.answered[-1].user}


async def test_an_address_is_found_with_its_newest_tags_while_it_is_announced_and_healthy(cluster):
    registry, changes = Registry("registry"), []
    day = await Day.begin(cluster, registry)

    async def ping():
        return await trio.to_thread.run_sync(lambda: False, abandon_on_cancel=True)

    async def act(visit):
        address = f"10.0.0.5:{1000 + visit.number}"
        for role in ("replica", "primary"):
            async with registry.announce(day.node, "postgres", address, tags={"role": role}):
                assert address in [str(one.address) for one in await registry.find(day.node, "postgres", role=role)]

    async with registry.announce(day.node, "postgres", "10.0.0.6:5432", check=ping, every=1):
        await day.run(act, beside=[partial(collect, registry.watch(day.node, "postgres"), changes)])
        assert await registry.find(day.node, "postgres") == []
    assert [one.is_withdrawn for one in changes[-1].present.values()] == [True]


# ------------------------------------------------------------------------------------------------------ locks and jobs


@pytest.mark.parametrize("durable", [False, True])
async def test_locks_and_semaphores_admit_their_number_however_callers_wait(cluster, durable):
    locks, inside, fences = Locks("locks", durable=durable), Counter(), []
    day = await Day.begin(cluster, locks)

    async def act(visit):
        name, most = day.dice.choice([("invoice", 1), ("printers", 2)])
        with trio.fail_after(5) as limit:
            async with locks.hold(day.node, name, limit=most, wait=visit.number % 4 > 0) as lock:
                limit.deadline = math.inf
                inside[name] += 1
                try:
                    assert inside[name] <= most
                    if most == 1:
                        fences.append(lock.fence.number)
                    await trio.sleep(0.01)
                finally:
                    inside[name] -= 1

    await day.run(act, may_raise=Locked)
    assert fences == sorted(set(fences))
    assert await locks.holder(day.node, "invoice") is None
    assert not await locks.holders(day.node, "printers")


async def test_a_table_that_checks_fences_loses_no_answered_write_of_a_handler_under_a_lock(cluster):
    locks, app, row = Locks("locks", durable=True), Service("app"), {"fence": 0, "texts": []}

    @app.on("append")
    async def append(request: Request, text: str) -> None:
        async with locks.hold(request.node, "invoice:7") as lock:
            texts = row["texts"]
            await trio.sleep(0.005)
            assert lock.fence.number > row["fence"]
            row.update(fence=lock.fence.number, texts=[*texts, text])

    day = await Day.begin(cluster, locks, app)
    await day.run(lambda visit: day.node.call(append, visit.user, visit.id), crash_may_raise=ConnectionLost)
    day.assert_each_counts_once(row["texts"])


async def test_one_node_leads_at_a_time_and_others_find_it(cluster):
    locks, app, writes = Locks("locks", replicas=1), Service("app"), []

    @app.task
    async def lead(node: NodeView) -> None:
        async with locks.hold(node, "leader") as lock:
            while True:
                writes.append(lock.fence.number)
                await trio.sleep(0.2)

    day = await Day.begin(cluster, locks, app)
    await day.run(lambda _: locks.holder(day.node, "leader"), give_up_within=0.005, evening=20)
    assert writes == sorted(writes)
    assert writes[0] < writes[-1] == (await locks.holder(day.node, "leader")).fence


@pytest.mark.parametrize("durable", [False, True])
async def test_a_job_that_moves_goes_on_from_its_progress_and_counts_each_named_row_once(cluster, durable):
    jobs, totals = Schedule("jobs", durable=durable), KeyValue("totals", int, durable=True)
    open_rows, attempts, provider = list(range(50)), [], Provider()

    @jobs.run("pages", every=10**7)
    async def import_pages(run: Run) -> None:
        attempts.append(run.attempt)
        with trio.fail_after(600):
            for page in range(run.saved or 0, 50):
                await totals.add(run.node.repeated_as(f"{run.due} page {page}"), "pages")
                await trio.sleep(0.5)
                await run.save(page + 1)

    @jobs.run("rows", every=10**7)
    async def work_off_rows(run: Run) -> None:
        while open_rows:
            with suppress(ConnectionError):
                await totals.add(run.node.repeated_as(f"{run.due} row {open_rows[-1]}"), "rows")
                await trio.sleep(0.5)
                await provider.charge(open_rows[-1], run.fence.number)
                open_rows.pop()

    day = await Day.begin(cluster, jobs, totals)
    for name in ("pages", "rows"):
        await jobs.start(day.node, name)
    await day.run(lambda _: jobs.statuses(day.node), give_up_within=0.005, evening=60)
    assert await totals.get_many(day.node, ["pages", "rows"]) == {"pages": 50, "rows": 50}
    assert len(attempts) > 1
    assert list(provider.charges.values()) == sorted(provider.charges.values())


async def test_the_timeout_of_a_job_starts_again_when_the_job_moves(cluster):
    jobs, deadlines = Schedule("jobs", replicas=1), []

    @jobs.run("import", every=864_000)
    async def hang(run: Run) -> None:
        with trio.fail_after(600) as limit:
            deadlines.append(limit.deadline)
            await trio.sleep_forever()

    one, _ = await cluster.start(2, jobs)
    await cluster.settled()
    await jobs.start(one.node, "import")
    await trio.sleep(10)
    await cluster.owner_of("import").drain()
    await trio.sleep(5)
    assert deadlines[-1] > deadlines[0] + 10


@pytest.mark.parametrize("lease", [22, 92])
async def test_a_holder_with_a_much_longer_lease_than_the_owner_is_alone(cluster, lease):
    old, new = Locks("locks", replicas=1), Locks("locks", lease=lease, replicas=1)
    [owner] = await cluster.start(1, old)
    [updated] = await cluster.start(1, new)
    await cluster.settled()
    name = next(name for name in USERS if cluster.owner_of(name) is owner)
    with suppress(LockLost):
        async with new.hold(updated.node, name):
            with trio.move_on_after(17) as wait:
                async with old.hold(owner.node, name):
                    pass
    assert wait.cancelled_caught


@pytest.mark.parametrize(("saves_every", "counts_once"), [(10, True), (1000, False)])
async def test_named_rows_count_once_only_if_the_job_saves_often(cluster, saves_every, counts_once):
    jobs, hits, done = Schedule("jobs", replicas=1), KeyValue("hits", int, replicas=1), trio.Event()

    @jobs.run("rows", every=864_000)
    async def count(run: Run) -> None:
        for row in range(run.saved or 0, 120):
            await hits.add(run.node.repeated_as(f"{run.due} row {row}"), "sent")
            await trio.sleep(1)
            if row % saves_every == 0:
                await run.save(row + 1)
        done.set()

    one, _ = await cluster.start(2, jobs, hits)
    await cluster.settled()
    await jobs.start(one.node, "rows")
    await trio.sleep(105)
    await cluster.owner_of("rows", service="jobs").drain()
    await done.wait()
    total = await hits.get(cluster.owner_of("sent", service="hits").node, "sent")
    assert total == 120 if counts_once else total > 120


async def test_rows_of_two_jobs_with_one_due_time_count_only_if_their_names_include_the_job(cluster):
    jobs, hits = Schedule("jobs", replicas=1), KeyValue("hits", int, replicas=1)

    @jobs.run("invoices", every=60)
    @jobs.run("receipts", every=60)
    async def count(run: Run) -> None:
        await hits.add(run.node.repeated_as(f"{run.due} row 1"), "without")
        await hits.add(run.node.repeated_as(f"{run.name} {run.due} row 1"), "with")

    [one] = await cluster.start(1, jobs, hits)
    await trio.sleep(60)
    assert await hits.get_many(one.node, ["without", "with"]) == {"without": 1, "with": 2}
