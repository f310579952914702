"""A store lists only keys with values, invalidations fill no cache for good, and an operator can drop due work."""

import pytest
import trio

from swimring import InvalidRequest, Reminder, Request, Service
from swimring.admin.inspection.documents import read_key_document
from swimring.recipes import Cache, KeyValue, Schedule, Sets, WorkflowRun, Workflows
from swimring.service import builtin_api
from tests.support.suite.tiers import all_but_first

STORAGES = pytest.mark.parametrize("durable", all_but_first(pytest.mark.release, [True, False]))


async def keys_of(store, node):
    return sorted([key async for key in store.keys(node)])


@STORAGES
async def test_a_look_at_a_missing_key_creates_none_and_its_answer_is_remembered(cluster, durable):
    store, tags = KeyValue("kv", int, durable=durable), Sets("tags", int, durable=durable)

    @store.on("look", once=True, cancellable=True)
    async def look(request: Request, *, reminds: bool = False) -> bool:
        if reminds:
            await store.slots.of(request).remind("fill", after=1)
        return store.of(request).exists

    @store.slots.on_reminder("fill", once=False)
    async def fill(request: Request, reminder: Reminder) -> None:
        await store.of(request).put(1)

    @tags.on("count", once=True)
    async def count(request: Request) -> int:
        return len(tags.records.of(request).state.members)

    machines = await cluster.start(2, store, tags)
    await cluster.settled()
    owner = cluster.owner_of("k", store)
    node = next(machine for machine in machines if machine is not owner).node
    await store.put(node, "deleted", 1)
    await store.delete(node, "deleted")
    for key in "k", "deleted":
        assert not await node.repeated_as("first").call(look, key)
        assert not await node.call(count, key)
    assert await keys_of(store, node) == await keys_of(tags, node) == []

    owner.crash()
    assert not await node.repeated_as("first").call(look, "k")
    await store.put(node, "k", 1, expect=0)
    assert not await node.repeated_as("first").call(look, "k")
    await node.call(look, "later", reminds=True)
    await trio.sleep(3)
    assert await store.get_many(node, await keys_of(store, node)) == {"k": 1, "later": 1}


@pytest.mark.parametrize("nodes", all_but_first(pytest.mark.release, [1, 2, 3]))
@pytest.mark.parametrize("is_read_first", [False, True])
async def test_a_cache_that_is_full_of_deleted_keys_invalidates_and_loads(cluster, nodes, is_read_first):
    table = dict.fromkeys(map(str, range(50)), 0)

    async def load(key: str) -> int:
        return table[key]

    pages = Cache("pages", int, load=load, fresh_for=3600, memory=8_000)
    node = (await cluster.start(nodes, pages))[0].node
    await cluster.settled()
    for key in table:
        if is_read_first:
            await pages.get(node, key)
        table[key] = 1
        await pages.invalidate(node, key)
    assert {key: await pages.get(node, key) for key in table} == table
    await trio.sleep(300)
    await pages.invalidate(node, "49")
    await pages.get(node, "49")
    table["49"] = 2
    assert await pages.get(node, "49") == 1  # the marks are gone, so values are kept again


async def drop(node, service, key, name, reminder_id=""):
    return await node.call(builtin_api.restart_key, None, service, key.encode(), drop=(name, reminder_id))


@STORAGES
@pytest.mark.parametrize("reason", ["its time", "its time, too late", "start", "it has begun"])
async def test_the_due_runs_of_a_job_are_dropped_and_its_later_ones_stay(cluster, reason, durable):
    jobs = Schedule("jobs", durable=durable)
    begun = []

    @jobs.run("bill", every=3600, missed="skip" if "too late" in reason else "all")
    async def bill(run):
        begun.append(run.due)
        await trio.sleep(60)

    node = (await cluster.start(1, jobs))[0].node
    await trio.sleep(1)
    with pytest.raises(InvalidRequest, match="no run of this job is due"):
        await drop(node, "jobs", "bill", "run")
    with pytest.raises(InvalidRequest, match="for a job use --drop run"):
        await drop(node, "jobs", "bill", "clock")
    if reason != "it has begun":
        await node.set_for_all("reminders", "paused")
    if "its time" in reason:
        await trio.sleep((await jobs.status(node, "bill")).next.timestamp() - node.host.wall_ms() / 1000 + 3600 + 600)
    else:
        await jobs.start(node, "bill")
        await trio.sleep(1)

    assert (await drop(node, "jobs", "bill", "run")).dropped == 1
    status = await jobs.status(node, "bill")
    assert status.running is None
    begun.clear()
    await node.set_for_all("reminders", "running")
    await trio.sleep(3600)
    assert begun == [status.next]


async def test_a_requested_run_is_dropped(cluster):
    app, letters = Service("users"), Workflows("letters")
    users = app.own_keys(int, durable=True)
    letters.started_by(users)
    sent = []

    @letters.workflow("welcome")
    async def welcome(run: WorkflowRun, name: str) -> None:
        sent.append(name)

    @app.on("join", once=True, cancellable=True)
    async def join(request: Request) -> None:
        await welcome.start(users.of(request), request.key_text, request.key_text)

    node = (await cluster.start(1, app, letters, paused=True))[0].node
    for name in "ada", "bob":
        await node.call(join, name)
    (start,) = (await read_key_document(node.request, "users", b"ada"))["reminders"]
    assert (await drop(node, "users", "ada", "start letters", start["id"])).dropped == 1
    await node.set_for_all("reminders", "running")
    await trio.sleep(30)
    assert set(sent) == {"bob"}
