"""For each operation of a recipe, a trial that interrupts it, and checks that nothing is left half done."""

from contextlib import suppress
from functools import partial

import trio

from swimring import CallError
from swimring.recipes import NoSuchRun
from tests.support.recipe_laws.world import enter, first_item, last_item

TRIALS = {}
"""By the name of the method, with a remark behind a comma: the name of the service, and the trial."""

NOT_INTERRUPTED = {
    "PrefixWatch.run": "a part of KeyValue.watch_prefix",
    "Subscription.begin": "a part of Topics.subscribe",
    **dict.fromkeys(
        [
            f"WorkflowRun.{name}"
            for name in ("step", "call", "sleep", "sleep_until", "wait", "continue_as", "now", "uuid", "random")
        ],
        "only the workflow itself can cancel it: tests/simulation/workflows has those rules",
    ),
}


def trial(name, service, **options):
    def register(function):
        TRIALS[name] = service, partial(function, **options)
        return function

    return register


def method_of(world, name):
    """Return the method that a row of `TRIALS` names."""
    return getattr(getattr(world, TRIALS[name][0]), name.partition(".")[2])


# ---------------------------------------------------------------------------------------------------------------- reads

KEY = object()
"""Stands for the key of a trial among the arguments of a row."""
FILL = {
    "kv": lambda world, key: world.kv.put(world.other, key, 5),
    "sets": lambda world, key: world.sets.add(world.other, key, "a", "b"),
    "scores": lambda world, key: world.scores.add(world.other, key, {"a": 1, "b": 2}),
    "jobs": lambda world, _key: world.jobs.start(world.other, "job"),
    "flows": lambda world, key: world.flow.start(world.other, key),
}
OCCUPY = {
    "locks": lambda world, key: world.locks.hold(world.other, key),
    "room": lambda world, key: world.room.join(world.other, key, "ada", 1),
    "registry": lambda world, key: world.registry.announce(world.other, key, "a:1"),
}
READS = {
    "kv": {"KeyValue.get": [KEY], "KeyValue.entry": [KEY], "KeyValue.get_many": [["k0", "k3"]]},
    "sets": {
        "Sets.members": [KEY],
        "Sets.contains": [KEY, "a"],
        "Sets.size": [KEY],
        "Sets.union": [KEY, "k0"],
        "Sets.intersection": [KEY, "k0"],
        "Sets.difference": [KEY, "none"],
    },
    "scores": {
        "SortedSets.contains": [KEY, "a"],
        "SortedSets.size": [KEY],
        "SortedSets.score": [KEY, "a"],
        "SortedSets.rank": [KEY, "b"],
        "SortedSets.range": [KEY],
        "SortedSets.range_by_score": [KEY],
        "SortedSets.top": [KEY, 1],
    },
    "jobs": {"Schedule.status": ["job"], "Schedule.statuses": []},
    "flows": {"Workflows.status": [KEY], "Workflows.steps": [KEY], "Workflows.counts": []},
    "locks": {"Locks.holder": [KEY], "Locks.holders": [KEY]},
    "room": {"Presence.people": [KEY]},
    "registry": {"Registry.find": [KEY], "Registry.names": []},
}


async def read_changes_nothing(world, key, cut, *, method, arguments):
    async def check():
        await trio.sleep(0.05)
        before = await read()
        assert before
        await cut(read)
        await trio.sleep(cut.calm * cut.ends_node)
        assert await read() == before

    read = partial(method_of(world, method), world.me, *(key if one is KEY else one for one in arguments))
    service = TRIALS[method][0]
    if service in FILL:
        await FILL[service](world, key)
        await check()
    else:
        async with OCCUPY[service](world, key):
            await check()


for service, reads in READS.items():
    for name, arguments in reads.items():
        trial(name, service, method=name, arguments=arguments)(read_changes_nothing)


# ----------------------------------------------------------------------------------------------------- values and sets


async def transact(world, key, function):
    world.inside = function
    await world.me.call(world.transact, key)


async def keep_after_a_cancelled_put(entry):
    with trio.move_on_after(0):
        await entry.put(7)
    await entry.keep()


@trial("KeyValue.put", "kv", write=lambda world, key: world.kv.put(world.me, key, 7), after=7)
@trial("KeyValue.put_many", "kv", write=lambda world, key: world.kv.put_many(world.me, {key: 7, "x": 1}), after=7)
@trial("KeyValue.add", "kv", write=lambda world, key: world.kv.add(world.me, key, 2), after=7)
@trial("KeyValue.delete", "kv", write=lambda world, key: world.kv.delete(world.me, key), after=None)
@trial("KeyValue.delete_many", "kv", write=lambda world, key: world.kv.delete_many(world.me, [key, "x"]), after=None)
@trial("OwnEntry.put", "kv", write=partial(transact, function=lambda entry: entry.put(7)), after=7)
@trial("OwnEntry.delete", "kv", write=partial(transact, function=lambda entry: entry.delete()), after=None)
@trial("OwnEntry.keep", "kv", write=partial(transact, function=keep_after_a_cancelled_put), after=7)
async def readers_watchers_and_the_next_write_agree(world, key, cut, *, write, after):
    await world.kv.put(world.other, key, 5)
    async with world.kv.watch(world.other, key) as values:
        has_ended = await cut(write, world, key)
        watched = await last_item(values, cut.calm)
    assert watched in ([after] if has_ended else [5, after])
    assert await world.kv.get(world.other, key) == watched
    assert await world.kv.add(world.other, key) == (watched or 0) + 1


@trial("KeyValue.add, below a watched prefix", "kv")
async def a_watcher_finds_the_new_key(world, key, cut):
    async with world.kv.watch_prefix(world.other, f"{key}/") as values:
        await anext(values)
        await cut(world.kv.add, world.me, f"{key}/a")
        await trio.sleep(cut.calm)
        total = await world.kv.add(world.other, f"{key}/a")
        assert await last_item(values, cut.calm) == {f"{key}/a": total}


@trial("KeyValue.watch", "kv", block=lambda world, key: world.kv.watch(world.me, key))
@trial("KeyValue.watch_prefix", "kv", block=lambda world, key: world.kv.watch_prefix(world.me, key))
async def a_watcher_leaves_the_key_free(world, key, cut, *, block):
    await world.kv.put(world.other, key, 5)
    await cut(first_item, block(world, key))
    assert await world.kv.add(world.other, key) == 6


SET_WRITES = {
    "Sets.add": (["c", "d"], {"a", "b", "c", "d"}),
    "Sets.remove": (["a"], {"b"}),
    "Sets.delete": ([], set()),
    "SortedSets.add": ([{"a": 3, "c": 4}], {("a", 3), ("b", 2), ("c", 4)}),
    "SortedSets.increment": (["a", 2], {("a", 3), ("b", 2)}),
    "SortedSets.remove": (["a", "b"], set()),
    "SortedSets.remove_range": ([0, 1], {("b", 2)}),
    "SortedSets.remove_range_by_score": ([2], {("a", 1)}),
    "SortedSets.delete": ([], set()),
}
"""The arguments behind the key, and what the write makes of the set of `FILL`."""


async def readers_and_the_next_write_of_a_set_agree(world, key, cut, *, method):
    arguments, after = SET_WRITES[method]
    service = TRIALS[method][0]
    read = partial(world.sets.members if service == "sets" else world.scores.range, world.other, key)
    await FILL[service](world, key)
    before = set(await read())
    has_ended = await cut(method_of(world, method), world.me, key, *arguments)
    await trio.sleep(cut.calm)
    found = set(await read())
    assert found in ([after] if has_ended else [before, after])
    await getattr(world, service).remove(world.other, key, "no member")
    assert set(await read()) == found


for name in SET_WRITES:
    trial(name, "sets" if name.startswith("Sets") else "scores", method=name)(readers_and_the_next_write_of_a_set_agree)


@trial("KeyValue.keys", "kv", method="KeyValue.keys")
@trial("Sets.keys", "sets", method="Sets.keys")
@trial("SortedSets.keys", "scores", method="SortedSets.keys")
@trial("Workflows.runs", "flows", method="Workflows.runs")
async def a_listing_goes_on_also_with_several_readers(world, _key, cut, *, method):
    async def take():
        while item := await anext(items, None):
            found.append(item[0])

    for key in "abc":
        await FILL[TRIALS[method][0]](world, key)
    found = []
    items = method_of(world, method)(world.me)
    await cut(take)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(take)
        nursery.start_soon(take)
    assert sorted(found) == ["a", "b", "c"]


# ---------------------------------------------------------------------------------------------------------------- locks


@trial("Locks.hold", "locks")
async def the_lock_is_free(world, key, cut):
    await cut(enter, world.locks.hold(world.me, key))
    with trio.fail_after(cut.calm):
        await enter(world.locks.hold(world.other, key))


@trial("Locks.hold, behind a holder", "locks")
async def the_queue_is_empty(world, key, cut):
    async with trio.open_nursery() as nursery, world.locks.hold(world.other, key):
        nursery.start_soon(cut, enter, world.locks.hold(world.me, key))
        await trio.sleep(0.004)
    with trio.fail_after(cut.calm):
        await enter(world.locks.hold(world.other, key))


# --------------------------------------------------------------------------------------------------------------- topics


async def take_until(last, messages, found):
    while last not in found:
        found.append((await anext(messages)).payload)


@trial("Topics.publish", "news")
async def a_message_comes_soon_or_never(world, key, cut):
    found = []
    async with world.news.subscribe(world.other, key) as messages:
        cut.nursery.start_soon(world.news.publish, world.other, key, 2)
        has_ended = await cut(world.news.publish, world.me, key, 1)
        with trio.move_on_after(cut.calm):
            await take_until(3, messages, found)
        assert sorted(found) in ([[1, 2]] if has_ended else [[1, 2], [2]])
        await world.news.publish(world.other, key, 3)
        assert (await anext(messages)).payload == 3


@trial("Topics.subscribe", "news")
async def other_subscriptions_work(world, key, cut):
    async with world.news.subscribe(world.other, f"a/{key}/x") as earlier:
        await cut(enter, world.news.subscribe(world.me, f"a/{key}/y", key))
        async with world.news.subscribe(world.me, f"a/{key}/y", key) as later:
            await world.news.publish(world.other, f"a/{key}/x", 1)
            await world.news.publish(world.other, f"a/{key}/y", 2)
            assert [(await anext(one)).payload for one in (earlier, later)] == [1, 2]


@trial("Subscription.__anext__", "news")
async def no_message_is_lost_here_or_behind_the_position(world, key, cut):
    found = []
    await world.news.publish(world.other, key, 1)
    async with world.news.subscribe(world.me, key, last=5) as messages:
        cut.nursery.start_soon(world.news.publish, world.other, key, 2)
        await cut(take_until, 2, messages, found)
        position = messages.position
        resumed = list(found)
        await take_until(2, messages, found)
    async with world.news.subscribe(world.me, key, last=5, after=position) as messages:
        await take_until(2, messages, resumed)
    assert found == resumed == [1, 2]


@trial("PrefixWatch.__anext__", "kv")
async def the_first_values_are_not_lost(world, key, cut):
    await world.kv.put(world.other, key, 5)
    async with world.kv.watch_prefix(world.me, key) as values:
        if not await cut(anext, values):
            assert await anext(values) == {key: 5}


# ---------------------------------------------------------------------------------------------------------------- cache


@trial("Cache.get", "cache")
async def another_caller_gets_the_value(world, key, cut):
    world.source[key] = 7
    cut.nursery.start_soon(cut, world.cache.get, world.me, key)
    await trio.sleep(0.001)
    assert await world.cache.get(world.other, key) == 7


@trial("Cache.invalidate", "cache")
async def the_near_copy_ends_with_the_value(world, key, cut):
    await world.cache.get(world.other, key)
    world.source[key] = 1
    has_ended = await cut(world.cache.invalidate, world.me, key)
    await trio.sleep(max(1.5, cut.calm))
    at_owner = await world.other.request({"ns": "cache", "cmd": "get", "key": key})
    assert at_owner == 1 or not has_ended
    if not cut.ends_node:  # else the owner may have ended before its broadcast
        assert await world.cache.get(world.other, key) == at_owner


# ------------------------------------------------------------------------------------------------ presence and registry


@trial("Presence.join", "room")
async def the_person_is_gone(world, key, cut):
    await cut(enter, world.room.join(world.me, key, "ada", 1))
    await trio.sleep(cut.calm)
    assert await world.room.people(world.other, key) == {}


@trial("Attendee.update", "room")
async def readers_and_watchers_of_a_place_agree(world, key, cut):
    async with world.room.join(world.me, key, "ada", 1) as ada, world.room.watch(world.other, key) as changes:
        has_ended = await cut(ada.update, 2)
        watched = (await last_item(changes, cut.calm)).present
        assert watched == await world.room.people(world.other, key)
        assert watched["ada"] == 2 or not has_ended


@trial("Presence.watch", "room")
async def another_watcher_works(world, key, cut):
    async with world.room.join(world.other, key, "ada", 1):
        await cut(first_item, world.room.watch(world.me, key))
        assert (await first_item(world.room.watch(world.me, key))).present == {"ada": 1}


@trial("PresenceWatch.__anext__", "room")
async def no_arrival_is_lost(world, key, cut):
    async with world.room.join(world.other, key, "ada", 1), world.room.watch(world.me, key) as changes:
        if not await cut(anext, changes):
            assert (await anext(changes)).joined == {"ada": 1}


@trial("Registry.announce", "registry")
async def the_address_is_gone(world, key, cut):
    await cut(enter, world.registry.announce(world.me, key, "a:1", check=trio.lowlevel.checkpoint))
    await trio.sleep(cut.calm)
    assert await world.registry.find(world.other, key) == []


# ------------------------------------------------------------------------------------------------------------- schedule


async def count_runs(world, seconds):
    await trio.sleep(seconds)
    return world.effects.pop("job", 0)


@trial("Schedule.start", "jobs")
async def the_job_runs_soon_or_never(world, _key, cut):
    has_ended = await cut(world.jobs.start, world.me, "job")
    assert has_ended <= await count_runs(world, cut.calm) <= 1 + cut.ends_node
    await world.jobs.start(world.other, "job")
    assert await count_runs(world, cut.calm) == 1


@trial("Run.save", "jobs")
async def the_run_can_save_again(world, _key, cut):
    async def save_twice(run):
        world.inside = None
        await cut(run.save, 1)
        await run.save(2)
        assert run.saved == 2

    world.inside = save_twice
    await world.jobs.start(world.other, "job")
    assert 1 <= await count_runs(world, cut.calm) <= 1 + cut.ends_node


# ------------------------------------------------------------------------------------------------------------ workflows


async def status_after(seconds, world, key):
    """Return the status of a run, which has to wait for its signal if it is running; None without a run."""
    await trio.sleep(seconds)
    with suppress(NoSuchRun):
        info = await world.flows.status(world.other, key)
        assert info.status != "running" or info.pending == ["wait go"]
        return info.status


async def finish(world, key):
    await world.go.send(world.other, key, 0)
    return await world.flow.result(world.other, key)


@trial("Workflow.start", "flows")
async def a_run_that_exists_has_begun(world, key, cut):
    has_ended = await cut(world.flow.start, world.me, key)
    assert await status_after(cut.calm, world, key) or not has_ended
    await world.flow.start(world.other, key)
    assert await finish(world, key) == 0
    assert world.effects[key] == 1 or cut.way == "crash"


@trial("Signal.send", "flows")
async def a_signal_counts_soon_or_never(world, key, cut):
    await world.flow.start(world.other, key)
    has_ended = await cut(world.go.send, world.me, key, 1)
    await trio.sleep(cut.calm)
    received = (await world.flows.status(world.other, key)).finished_steps - 1
    assert has_ended <= received == await finish(world, key)


@trial("Workflow.result", "flows", wait=lambda world, key: world.flow.result(world.me, key))
@trial("Workflows.watch", "flows", wait=lambda world, key: first_item(world.flows.watch(world.me, key)))
async def the_run_ends_without_its_observer(world, key, cut, *, wait):
    await world.flow.start(world.other, key)
    cut.nursery.start_soon(cut, wait, world, key)
    assert await finish(world, key) == 0


@trial("Workflows.cancel", "flows", command=lambda flows: flows.cancel, before="running", after="cancelled")
@trial("Workflows.delete", "flows", command=lambda flows: flows.delete, before="done", after=None)
@trial("Workflows.retry", "flows", command=lambda flows: flows.retry, before="stuck", after="running")
@trial(
    "Workflows.resolve",
    "flows",
    command=lambda flows: partial(flows.resolve, step="effect", again=True),
    before="stuck",
    after="running",
)
async def a_command_has_its_effect_or_can_be_repeated(world, key, cut, *, command, before, after):
    world.source[key] = before == "stuck"
    await world.flow.start(world.other, key)
    if before == "done":
        await finish(world, key)
    assert await status_after(0.1, world, key) == before
    del world.source[key]
    has_ended = await cut(command(world.flows), world.me, key)
    if await status_after(cut.calm, world, key) == before and not has_ended:
        await command(world.flows)(world.other, key)
    assert await status_after(0.1, world, key) == after


# -------------------------------------------------------------------------------------------- what recipes are built of


async def call_once(world, handler, key):
    with suppress(CallError):  # its node may end, and it is not repeated
        await world.me.call(handler, key)


@trial("KeyState.remind", "app", handler="order")
@trial("KeyState.remind, with once=True", "app", handler="order_once")
async def a_state_and_its_reminder_come_together(world, key, cut, *, handler):
    await cut(call_once, world, getattr(world, handler), key)
    await trio.sleep(cut.calm)
    state = await world.other.call(world.read, key)
    await trio.sleep(cut.calm)
    assert bool(state) == bool(world.effects[key])


@trial("KeyState.turn", "app")
async def the_turn_is_free(world, key, cut):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(world.other.call, world.order_once, key)
        await cut(call_once, world, world.take_turns, key)
    assert await world.other.call(world.read, key) in {1, 2, 3}
