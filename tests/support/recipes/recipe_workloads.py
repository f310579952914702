"""A workload for each recipe: random calls, and what its page in docs/recipes promises about their results.

Only the public API is used. An assertion that fails in a call is in the records of its load.
"""

from __future__ import annotations

import math
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field

import trio
from trio_util import AsyncValue

from swimring import CallError
from swimring.recipes import (
    Cache,
    Conflict,
    KeyValue,
    Locked,
    LockLost,
    Locks,
    Missed,
    Presence,
    Registry,
    Schedule,
    Sets,
    SortedSets,
    Topics,
)
from swimring.testing import CounterModel, SetModel, also_on_kill, current_seed, dice, operation
from tests.support.recipes.recipe_models import LockModel, Refused, SortedSetModel, TopicModel, VersionsModel

LAST = -1
"""The number of the call that each node makes when the faults are over."""
now = trio.current_time


class Workload:
    """The calls of one service."""

    rate = 1.2
    key_count = 1
    """Few keys have dense histories. Their owners differ from seed to seed."""

    def __init__(self, cluster, service, *, is_consistent):
        """``is_consistent``: the service is durable, or neither a partition nor too many crashes are coming."""
        self.cluster, self.service, self.is_consistent = cluster, service, is_consistent
        self.keys = [f"{service.name}-{current_seed()}-{number}" for number in range(1, self.key_count + 1)]

    async def act(self, node, number):
        """The action of the load."""
        if number == LAST:
            return [await self.read(node, key) for key in self.keys]
        rng = dice(self.service.name, current_seed(), number)
        return await self.call(node, rng.choice(self.keys), number, rng)

    async def call(self, node, key, number, rng):
        """Make a random call."""
        raise NotImplementedError

    async def read(self, node, key):
        """Return something on which all nodes agree in the end."""

    async def beside(self, node):
        """Run in each life of each node."""

    async def finish(self, node):
        """Bring about the end, when the load is over and the cluster has settled."""

    def check(self, load):
        """Raise if a promise is broken."""

    def faults(self, *kinds):
        """Return the steps of these kinds."""
        return [step for plan in self.cluster.plans for step in plan.steps if step.fault in kinds]

    def is_disturbed(self, began, ended):
        """Return whether that time had a fault besides wrong clocks, slow disks and single nodes that end."""
        harmless = ("wall clock", "disk", "storage takes 0.002")
        return any(len(step.nodes) > 1 for step in self.faults("crash", "freeze", "drain", "power cut")) or any(
            one.kind != "life" and one.began < ended and began < one.ended + 1 and not one.text.startswith(harmless)
            for one in self.cluster.history.periods
        )

    def is_running(self, node):
        return any(one.node is node for one in self.cluster.running)


# --------------------------------------------------------------------------------------------------- values and sets


class Values(Workload):
    """Versions, compare-and-set, deletions and listings."""

    rate = 2.0

    def __init__(self, cluster, name, *, durable, **options):
        super().__init__(cluster, KeyValue(name, int, durable=durable), **options)
        self.written, self.versions, self.newest = defaultdict(set), {}, defaultdict(int)

    async def call(self, node, key, number, rng):
        expect = rng.choice([None, self.newest[key]])
        match rng.choice(["put", "put", "put", "delete", "entry", "entry", "unconfirmed"]):
            case "put":
                self.written[key].add(number)
                with operation("put", key, number, expect) as put:
                    put.result = await self.write(key, self.service.put(node, key, number, expect=expect))
                    if not isinstance(put.result, Refused):
                        self.saw(key, number, put.result)
            case "delete":
                with operation("delete", key, expect) as delete:
                    delete.result = await self.write(key, self.service.delete(node, key, expect=expect))
            case kind:
                await self.read(node, key, confirmed=kind == "entry")

    async def write(self, key, writing):
        try:
            return await writing
        except Conflict as conflict:
            self.newest[key] = conflict.version
            return Refused(conflict.version)

    async def read(self, node, key, *, confirmed=True):
        with operation("entry", key) as read:
            if not confirmed and self.service.slots.options.durable:
                await trio.sleep(1)  # the value may be so old
            entry = await self.service.entry(node, key, confirmed=confirmed)
            read.result = entry and entry.value
        if entry:
            self.saw(key, entry.value, entry.version)
        return entry

    def saw(self, key, value, version):
        assert value in self.written[key], "a value that was never put"
        assert 0 < version < 2**53
        if self.is_consistent:  # else both sides may have run a call that was repeated
            assert self.versions.setdefault(value, version) == version, "a write with two versions"
        self.newest[key] = version

    def check(self, load):
        if self.is_consistent:
            load.check_linearizable(VersionsModel(self.versions))


class Diaries(Workload):
    """Keys that one node writes and all read: in a partition, only one side writes."""

    rate = 1.0

    def __init__(self, cluster, name, *, durable, **options):
        super().__init__(cluster, KeyValue(name, int, durable=durable), **options)
        self.keys = [f"{current_seed()}/n{number}" for number in (1, 2, 3)]
        self.acknowledged, self.writing, self.found = {}, set(), {}

    async def call(self, node, key, number, rng):
        mine, chance = f"{current_seed()}/{node.name}", rng.random()
        if chance < 0.1:
            existing, listed = set(self.acknowledged), [key async for key in self.service.keys(node)]
            assert len(set(listed)) == len(listed), "a key is listed twice"
            assert existing <= set(listed) or not self.is_consistent, "a key is not listed"
        elif chance < 0.5 or node in self.writing:
            await self.read(node, key)
        else:
            self.writing.add(node)  # for good if the write fails, since it could still overtake the next one
            await self.service.put(node, mine, number)
            self.acknowledged[mine] = number
            self.writing.remove(node)

    async def read(self, node, key):
        self.found[key] = await self.service.get(node, key)
        return self.found[key]

    def check(self, load):
        if self.is_consistent or all(len(step.nodes) == 1 for step in self.faults("crash", "freeze", "power cut")):
            for key, number in self.acknowledged.items():
                assert self.found[key] in range(number, len(load.numbers) + 1), f"the write {number} of {key} is lost"


class Counters(Workload):
    """Increments, and a follower on each node."""

    def __init__(self, cluster, name, *, durable, **options):
        super().__init__(cluster, KeyValue(name, int, durable=durable), **options)
        self.begun, self.found, self.followed = defaultdict(int), {}, defaultdict(list)

    async def call(self, node, key, number, rng):
        if rng.random() < 0.3:
            await self.read(node, key)
            return
        self.begun[key] += 1
        with operation("add", key, 1) as add:
            add.result = await self.service.add(node, key)
        assert add.result <= self.begun[key], "an increment counts twice"

    async def read(self, node, key):
        with operation("read", key) as read:
            self.found[key] = read.result = await self.service.get(node, key) or 0
        return read.result

    async def beside(self, node):
        key = self.keys[0]
        if node.name == "n1":
            async with self.service.watch_prefix(node, key) as changes:
                async for values in changes:
                    self.followed[node].append(values.get(key, 0))
        else:
            async with self.service.watch(node, key) as values:
                async for value in values:
                    self.followed[node].append(value or 0)

    def check(self, load):
        for node, values in self.followed.items():
            assert values == sorted(values) or not self.is_consistent, f"a follower on {node.name} goes back"
            assert values[-1] == self.found[self.keys[0]] or not self.is_running(node), f"{node.name} stays behind"
        if self.is_consistent:
            load.check_linearizable(CounterModel)


class Members(Workload):
    def __init__(self, cluster, name, *, durable, **options):
        super().__init__(cluster, Sets(name, int, durable=durable), **options)
        self.added = defaultdict(list)

    async def call(self, node, key, number, rng):
        name = rng.choice(["add", "add", "remove", "remove", "contains", "members"])
        if name == "members":
            await self.read(node, key)
            return
        member = rng.choice([*self.added[key][-2:], number])
        if name == "add":
            self.added[key].append(member)
        with operation(name, key, member) as call:
            call.result = await getattr(self.service, name)(node, key, member)

    async def read(self, node, key):
        with operation("members", key) as read:
            read.result = await self.service.members(node, key)
        assert read.result <= set(self.added[key]), "a member that was never added"
        return read.result

    def check(self, load):
        if self.is_consistent:
            load.check_linearizable(SetModel)


class Scores(Workload):
    def __init__(self, cluster, name, *, durable, **options):
        super().__init__(cluster, SortedSets(name, str, durable=durable), **options)
        self.begun = defaultdict(int)

    async def call(self, node, key, number, rng):
        member = rng.choice("abc")
        name, *arguments = rng.choice(
            [*[("increment", member, 1)] * 4, ("remove", member), ("remove_range", 2), ("score", member), ("range",)]
        )
        self.begun[key, member] += name == "increment"
        await self.make(node, key, name, *arguments)

    async def make(self, node, key, name, *arguments):
        with operation(name, key, *arguments) as call:
            call.result = await getattr(self.service, name)(node, key, *arguments)
        if name == "range":
            assert all(score <= self.begun[key, member] for member, score in call.result), "an increment counts twice"
        return call.result

    async def read(self, node, key):
        return await self.make(node, key, "range")

    def check(self, load):
        if self.is_consistent:
            load.check_linearizable(SortedSetModel)


# -------------------------------------------------------------------------------------------------------------- locks


class Holders(Workload):
    """A lock, a semaphore with two places, and an election in which each node stands."""

    rate = 0.8
    key_count = 2

    def __init__(self, cluster, name, *, durable, **options):
        super().__init__(cluster, Locks(name, durable=durable), **options)
        self.fences, self.leaders, self.terms, self.wrong = [], AsyncValue(frozenset()), [], []

    async def call(self, node, key, number, rng):
        if rng.random() < 0.2:
            with operation("holders", key) as holders:
                holders.result = {holder.fence for holder in await self.service.holders(node, key)}
            assert len(holders.result) <= int(key[-1]), "more holders than places"
            return
        with suppress(Locked, LockLost), trio.move_on_after(4) as waiting:
            try:
                await self.hold(node, key, rng.choice([0.1, 0.3, 0.3, 0.3, 1, 1, 6]), waiting, wait=rng.random() < 0.7)
            except CallError:
                if now() < waiting.deadline - 0.1:  # else the call has no time left for another attempt
                    raise

    async def hold(self, node, key, seconds, waiting, *, wait=True):
        async with AsyncExitStack() as block:
            with operation("enter", key) as enter:
                lock = await block.enter_async_context(self.service.hold(node, key, limit=int(key[-1]), wait=wait))
                enter.result = lock.fence.number
            waiting.deadline = math.inf
            self.fences.append((key, lock.fence))
            try:
                await trio.sleep(seconds)
            finally:
                with operation("leave", key, lock.fence.number):
                    pass

    async def beside(self, node):
        while True:
            try:
                async with self.service.hold(node, f"leader-{current_seed()}") as lock:
                    await self.lead(node, lock)
            except LockLost:
                if not self.is_disturbed(now() - self.service.lease, now()):
                    self.wrong.append(f"{node.name} loses its lock at {now():.3f} s")
            except CallError:
                await trio.sleep(1)

    async def lead(self, node, lock):
        if self.leaders.value & {one.name for one in self.cluster.awake}:
            self.wrong.append(f"two lead at {now():.3f} s")
        self.terms.append(lock.fence.number)
        self.leaders.value |= {node.name}
        with also_on_kill(lambda: setattr(self.leaders, "value", self.leaders.value - {node.name})):
            await trio.sleep_forever()

    async def finish(self, node):
        with trio.move_on_after(self.service.lease + 2):
            await self.leaders.wait_value(lambda leaders: len(leaders) == 1)
        assert len(self.leaders.value) == 1, (self.leaders.value, self.wrong)

    async def read(self, node, key):
        with trio.fail_after(self.service.lease + 2) as waiting:  # no lock stays taken
            await self.hold(node, key, 0, waiting)

    def check(self, load):
        assert len(set(self.fences)) == len(self.fences), "two holders have the same fence"
        if self.is_consistent:
            load.check_linearizable(LockModel)
            assert not self.wrong, self.wrong
            assert self.terms == sorted(set(self.terms)), "the fences of the leaders do not rise"


# ------------------------------------------------------------------------------------------------------------- topics


@dataclass
class Subscriber:
    since: float
    got: list = field(default_factory=list)


class Messages(Workload):
    """Publishers, a lasting subscriber on each node, and short ones that ask for earlier messages and resume."""

    END = 10**6

    def __init__(self, cluster, name, *, durable, **options):
        super().__init__(cluster, Topics(name, int, keep=1000, durable=durable), **options)
        self.begun, self.acknowledged, self.logs = defaultdict(set), defaultdict(dict), {}
        self.subscribers = {}

    async def call(self, node, key, number, rng):
        if rng.random() < 0.9:
            await self.publish(node, key, number)
            return
        last, got = rng.choice([0, 2]), []
        async with AsyncExitStack() as block:
            with operation("subscribe", key, last) as subscribe:
                messages = await block.enter_async_context(self.service.subscribe(node, key, last=last))
                subscribe.result = got
            await self.receive(messages, got, seconds=1.5)
        await trio.sleep(1)
        async with self.service.subscribe(node, key, last=last, after=messages.position) as messages:
            await self.receive(messages, got, seconds=1.5)

    async def publish(self, node, key, number):
        began = now()
        self.begun[key].add(number)
        with operation("publish", key, number):
            await self.service.publish(node, key, number)
        self.acknowledged[key][number] = began

    async def receive(self, messages, got, *, seconds=math.inf):
        with trio.move_on_after(seconds):
            async for message in messages:
                if not isinstance(message, Missed):
                    got.append(message.payload)
                elif message.count or not self.may_be_false_alarm():
                    got.append(None)

    def may_be_false_alarm(self):
        """Return whether a `Missed` may be a false alarm: the return of a paused node looks like a partition's end."""
        return self.is_consistent and self.faults("pause") and not self.service.logs.options.durable

    async def beside(self, node):
        async with self.service.subscribe(node, self.keys[0]) as messages:
            self.subscribers[node] = Subscriber(now())
            await self.receive(messages, self.subscribers[node].got)

    async def finish(self, node):
        for key in self.keys:
            await self.service.publish(node, key, self.END)

    async def read(self, node, key):
        log = []
        async with self.service.subscribe(node, key, last=1000) as messages:
            async for message in messages:
                log.append(message.payload)
                if message.payload == self.END:
                    break
        assert set(log[:-1]) <= self.begun[key], "a message that was never published"
        self.logs[key] = log
        return log

    def check(self, load):
        key, log = self.keys[0], self.logs[self.keys[0]]
        for node, subscriber in self.subscribers.items():
            got, who = [one for one in subscriber.got if one is not None], f"the subscriber on {node.name}"
            assert len(set(got)) == len(got), f"{who} gets a message twice: {got}"
            if self.is_consistent and subscriber.got:
                start = log.index(got[0]) if got else 0
                assert subscriber.got == log[start : start + len(subscriber.got)], f"{who} has a gap or another order"
            if self.is_running(node):
                assert got[-1:] == [self.END], f"{who} stays behind"
                missing = {one for one, began in self.acknowledged[key].items() if began > subscriber.since} - set(got)
                assert not missing or None in subscriber.got, f"{who} lacks {missing}, and gets no Missed"
        if self.is_consistent:
            assert all(len(set(log)) == len(log) for log in self.logs.values()), "a message is published twice"
            load.check_linearizable(TopicModel(self.logs))


# ----------------------------------------------------------------------------------------------------------- schedule


class Jobs(Workload):
    """A job that saves each of its steps."""

    rate = 0.2
    EVERY, STEPS = 4, 3

    def __init__(self, cluster, name, *, durable, **options):
        super().__init__(cluster, Schedule(name, durable=durable), **options)
        self.runs, self.saved, self.wrong, self.ended = defaultdict(list), {}, [], defaultdict(trio.Event)
        self.service.run(self.keys[0], every=self.EVERY)(self.work)

    async def work(self, run):
        runs, saved = self.runs[run.name], self.saved.setdefault(run.name, {})
        if any((one.due, one.attempt) == (run.due, run.attempt) for one in runs):
            self.wrong.append(f"{run} begins twice")
        if (run.saved or 0) < saved.get(run.due, 0):
            self.wrong.append(f"{run} has lost its progress")
        if runs and runs[-1].due != run.due and saved.get(runs[-1].due) != self.STEPS and runs[-1].saved != self.STEPS:
            self.wrong.append(f"{run} begins before {runs[-1]} is done")
        if (
            runs
            and run.due > runs[-1].due
            and (run.due - runs[-1].due).total_seconds() != (run.missed + 1) * self.EVERY
        ):
            self.wrong.append(f"{run} counts {run.missed} missed runs since {runs[-1]}")
        runs.append(run)
        for step in range(run.saved or 0, self.STEPS):
            await trio.sleep(0.8)
            await run.save(step + 1)
            saved[run.due] = step + 1
        self.ended.pop(run.name, trio.Event()).set()

    async def call(self, node, key, number, rng):
        status = await self.service.status(node, key)
        assert not (status and status.last and status.last.error), status

    async def finish(self, node):
        for ended in [self.ended[key] for key in self.keys]:
            with trio.move_on_after(30 + 2 * self.EVERY):  # "a run that was cut off begins again within about 30 s"
                await ended.wait()
            assert ended.is_set(), f"a job does not go on: {await self.service.statuses(node)}"

    def check(self, load):
        is_set_back = any(abs(step.amount) > 30 for step in self.faults("clock"))  # then times come again
        if self.is_consistent and not is_set_back:
            assert not self.wrong, self.wrong


# ---------------------------------------------------------------------------------------------- presence and registry


@dataclass
class Stay:
    node: object
    began: float = math.inf
    """When the block of the person had begun."""
    ended: float = math.inf


class People(Workload):
    """A person and a watcher on each node, and guests that come and go."""

    rate = 0.4

    def __init__(self, cluster, name, **options):
        super().__init__(cluster, self.recipe(name), **options)
        self.stays, self.watched, self.sightings = {}, {}, []

    def recipe(self, name):
        return Presence(name, int)

    def join(self, node, name):
        return self.service.join(node, self.keys[0], name, 0)

    async def names(self, node):
        return set(await self.service.people(node, self.keys[0]))

    async def read(self, node, key):
        began, names = now(), await self.names(node)
        self.sightings.append((began, now(), names))
        assert names <= self.stays.keys(), "a person who has never come"
        for stay in (self.stays[name] for name in names if not self.is_running(self.stays[name].node)):
            assert began < stay.ended + 10 or self.is_disturbed(stay.ended, now()), "a person outlasts the process"
        return names

    @asynccontextmanager
    async def staying(self, node):
        name = f"{node.name}:{len(self.stays)}"
        stay = self.stays[name] = Stay(node)
        async with self.join(node, name):
            stay.began = now()
            with also_on_kill(lambda: setattr(stay, "ended", now())):
                yield name

    async def call(self, node, key, number, rng):
        async with self.staying(node) as name:
            await self.read(node, key)
            await trio.sleep(rng.uniform(0, 2))
        # Leaving waits at most 2 s for the owner. If it took that long, the owner may still list the person.
        has_left_at_once = now() < self.stays[name].ended + 2
        names = await self.read(node, key)
        assert name not in names or not (has_left_at_once and self.is_consistent), "a person stays after the block"

    async def beside(self, node):
        async with self.staying(node), self.service.watch(node, self.keys[0]) as changes:
            async for change in changes:
                self.watched[node] = set(change.present)
                self.sightings += [(now(), now(), self.stays.keys() - change.left.keys())]

    async def finish(self, node):
        await trio.sleep_until(max(0 if stay.ended == math.inf else stay.ended for stay in self.stays.values()) + 2)

    def check(self, load):
        present = {name for name, stay in self.stays.items() if stay.began < stay.ended == math.inf}
        assert len(present) == len(self.cluster.running)
        assert load.records[-1].value == [present], "the people in the end"
        assert all(self.watched[one.node] == present for one in self.cluster.running), "a watcher stays behind"
        for began, ended, names in self.sightings:
            if not self.is_consistent or self.had_poor_links(began, ended):
                continue
            for name, stay in self.stays.items():
                if stay.began < began and ended < stay.ended and not self.was_away(stay.node, began, ended):
                    assert name in names, f"{name} is shown as gone at {ended:.3f} s"

    def had_poor_links(self, began, ended):
        """Return whether reports can have taken more than the 2 s for which the next owner of a place waits."""
        kinds = "loss", "half-open", "connections refused"
        poor = (one for one in self.cluster.history.periods if one.text.startswith(kinds))
        return any(one.began < ended and began < one.ended + 2 for one in poor)

    def was_away(self, node, began, ended):
        """Return whether the process of ``node`` was stopped or killed at about that time."""
        periods = [one for one in self.cluster.history.periods if one.node == node.name]
        is_paused = any(one.kind == "pause" and one.began < ended and began < one.ended + 2 for one in periods)
        return is_paused or any(one.kind == "life" and began - 15 < one.ended < ended for one in periods)


class Addresses(People):
    """The same with addresses that are found by a tag."""

    def recipe(self, name):
        return Registry(name)

    def join(self, node, name):
        return self.service.announce(node, self.keys[0], name, tags={"role": "primary"}, check=trio.lowlevel.checkpoint)

    async def names(self, node):
        return {instance.address for instance in await self.service.find(node, self.keys[0], role="primary")}


# -------------------------------------------------------------------------------------------------------------- cache


class Pages(Workload):
    """A cache whose values are the times at which they were loaded."""

    rate = 1.0
    FRESH, STALE = 2, 2

    def __init__(self, cluster, name, *, near_for, **options):
        cache = Cache(name, float, load=self.load, fresh_for=self.FRESH, stale_for=self.STALE, near_for=near_for)
        super().__init__(cluster, cache, **options)
        self.near_for, self.invalidated = near_for, defaultdict(float)

    async def load(self, key):
        began = now()
        await trio.sleep(0.2)
        return began

    async def call(self, node, key, number, rng):
        began, invalidated = now(), self.invalidated[key]
        if rng.random() < 0.15:
            await self.service.invalidate(node, key)
            self.invalidated[key] = max(began, self.invalidated[key])
            return
        loaded = await self.service.get(node, key)
        if not any("wall clock" in one.text and one.ended > loaded for one in self.cluster.history.periods):
            assert began - loaded <= self.FRESH + self.STALE + self.near_for, f"a value is {began - loaded:.3f} s old"
        if self.is_consistent and not self.near_for:
            assert loaded >= invalidated, "a value from before its invalidation"
