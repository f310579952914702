"""Some programs can double or lose work, and their meaning cannot be known. Each gets a warning; a safe form none."""

import pytest
import trio

from swimring import Reminder, Request, Service
from swimring.recipes import KeyValue, Locks, Schedule, WorkflowRun, Workflows
from tests.support.suite.tiers import marked

pytestmark = pytest.mark.loses_data_on_purpose


def forms(warned, quiet, *, rare):
    """Parametrise a test with forms of a program. Only the release check runs the ``rare`` ones, which are quiet."""
    cases = [*((form, True) for form in warned), *((form, False) for form in quiet)]
    cases += marked(pytest.mark.release, [(form, False) for form in rare])
    return pytest.mark.parametrize(("form", "is_warned"), cases)


def logged(caplog, event):
    return [record.getMessage() for record in caplog.records if getattr(record, "event", "") == event]


async def two_nodes(cluster, key, *services):
    """Return the machine that owns ``key`` of the first service, and the node of the other one."""
    machines = await cluster.start(2, *services)
    await cluster.settled()
    owner = cluster.owner_of(key, services[0])
    return owner, next(machine for machine in machines if machine is not owner).node


@forms(["unnamed"], ["named, under a lock"], rare=["unnamed, and never moved"])
async def test_a_resumed_job_is_refused_its_unnamed_calls(cluster, caplog, form, is_warned):
    jobs, coins, locks = Schedule("jobs", replicas=1), KeyValue("coins", int, replicas=1), Locks("locks", replicas=1)
    letters = Workflows("letters")
    midway, done = trio.Event(), trio.Event()

    @letters.workflow("thank")
    async def thank(run: WorkflowRun) -> None:
        pass

    @jobs.run("bonus", every=300 * 86_400)
    async def bonus(run):
        async with locks.hold(run.node, "table"):
            for user in range(run.saved or 0, 4):
                await coins.add(run.node if "unnamed" in form else run.node.repeated_as(f"{run.due} {user}"), user)
                await thank.start(run.node, f"{run.due} {user}")  # its id is its name
                if user == 1:
                    midway.set()
                await trio.sleep(5)
                await run.save(user + 1)
        done.set()

    owner, node = await two_nodes(cluster, "bonus", jobs, coins, locks, letters)
    await jobs.start(node, "bonus")
    await midway.wait()
    if "never moved" not in form:
        await owner.drain()
    with trio.move_on_after(600):
        await done.wait()
    assert done.is_set() != is_warned
    assert await coins.get(node, 1) == 1
    assert ["coins:add" in line for line in logged(caplog, "once.diverged")] == [True] * is_warned


@forms(["first"], ["last"], rare=["first, in a transaction", "first, for at once", "first, and raises"])
async def test_a_cancelled_reminder_is_warned_if_its_round_is_lost(cluster, caplog, form, is_warned):
    app = Service("accounts")
    accounts = app.own_keys(int, durable=True)
    charges = []

    @app.on("subscribe", once=True)
    async def subscribe(request: Request) -> None:
        await accounts.of(request).remind("charge", after=0)

    @accounts.on_reminder("charge", once="transaction" in form)
    async def charge(request: Request, reminder: Reminder) -> None:
        own = accounts.of(request)
        if "first" in form and not charges:
            await own.remind("charge", after=0 if "at once" in form else 86_400)
        if "raises" in form:
            charges.append("refused")
            raise ConnectionError
        await trio.sleep(8)
        charges.append(reminder.call_id)
        await own.remind("charge", after=86_400)

    owner, node = await two_nodes(cluster, "ada", app)
    await node.call(subscribe, "ada")
    await trio.sleep(0.5)
    await owner.drain()
    await trio.sleep(90)
    assert len(logged(caplog, "reminder.unfinished")) == is_warned
    assert len(charges) == (not is_warned)


@pytest.mark.parametrize("form", ["transaction", "checkpoint", "end of turn", "put", "transaction that only reads"])
async def test_an_edit_of_an_entry_in_place_raises_its_version(cluster, form):
    store = KeyValue("kv", dict[str, set[int]], replicas=1)

    @store.on("spend", once="transaction" in form, cancellable="transaction" in form or None)
    async def spend(request: Request, coin: int) -> None:
        entry = store.of(request)
        entry.value["coins"].discard(None if "only reads" in form else coin)
        if form in {"put", "checkpoint"}:
            await (entry.put(entry.value) if form == "put" else entry.keep())

    node = (await cluster.start(1, store))[0].node
    versions = [await store.put(node, "ada", {"coins": {16, 8, 0}})]
    for coin in 16, 8:
        await node.call(spend, "ada", coin)
        versions.append((await store.entry(node, "ada")).version)
    versions.append(await store.put(node, "ada", {}))
    assert versions == sorted(versions)
    assert len(set(versions)) == (2 if "only reads" in form else 4)
