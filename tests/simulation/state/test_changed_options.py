"""The law of options: after a deploy has changed an option of `own_keys`, keys have the guarantees of the new value.

Each cell rolls from one value to another, and back. After each deploy a model judges the keys that were idle, busy or
deleted, across as many crashes as the new options promise to survive. A probe then checks the option's own effect.
A change with a limit is a row of the table in docs/reference/state.md, and its probe pins that limit.
"""

import inspect
import math
import random
import re
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from swimring import Reminder, Request, Service, StateMemoryFull
from swimring.errors import HandlerFailed, Overloaded
from swimring.testing import open_sim_cluster, run_simulation

HOUR = 3600
SETTLED = 400
"""Seconds after which replicas are added, and the tombstones of closed keys are forgotten."""
MISSING = -1
"""The value of a key that has no state, and gets none by a read."""


@dataclass
class Account:
    cents: int = 0
    note: str = ""


class Program:
    def __init__(self, **options):
        self.options = {"idle": 100, **options}
        self.app = app = Service("bank")
        self.accounts = accounts = app.own_keys(Account, **{"replicas": 0} | self.options)
        self.waits = Counter()
        self.reminding = Counter()
        self.most_reminding = 0

        @app.on("put", once=True)
        async def put(request: Request, cents: int, note: str = "") -> None:
            own = accounts.of(request)
            own.state = Account(cents, note)
            await own.checkpoint()

        @app.on("get", idempotent=True)
        async def get(request: Request) -> int:
            if request.own is None:
                return MISSING
            async with accounts.of(request).turn():
                if not (options.get("auto_create", True) or request.own.exists):
                    return MISSING
                return accounts.of(request).state.cents

        @app.on("delete", once=True)
        async def delete(request: Request) -> None:
            await accounts.of(request).delete()

        @app.on("wait", idempotent=True)
        async def wait(request: Request, seconds: float) -> None:
            await trio.sleep(seconds)
            self.waits[request.node.name] += 1

        @app.on("plan", once=True)
        async def plan(request: Request) -> None:
            await accounts.of(request).remind("work", after=5)

        @app.on("pass_on", once=True)
        async def pass_on(request: Request, to: str, cents: int) -> None:
            await accounts.of(request).send(put, to, cents)

        @accounts.on_reminder("work", once=False)
        async def work(request: Request, reminder: Reminder) -> None:
            self.reminding[request.node.name] += 1
            self.most_reminding = max(self.most_reminding, self.reminding[request.node.name])
            await trio.sleep(1)
            self.reminding[request.node.name] -= 1

        self.put, self.get, self.delete, self.wait, self.plan = put, get, delete, wait, plan
        self.pass_on = pass_on

    @property
    def blank(self):
        """The value of a new key."""
        if not self.options.get("auto_create", True):
            return MISSING
        return self.options.get("initial", Account)().cents


class Deploys:
    """Three nodes, and the model of their keys: the last acknowledged value of each, or None after its deletion."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.model = {}
        self.used_at = {}
        self.number = 0
        self.puts = 0

    async def begin(self, options):
        self.program = Program(**options)
        self.machines = list(await self.cluster.start(3, self.program.app))
        [self.caller] = await self.cluster.start(1)
        await self.cluster.settled()

    @property
    def options(self):
        return self.program.options

    def keys(self, kind):
        return [f"key {kind} {self.number} {index}" for index in range(6)]

    @property
    def one_of_each(self):
        return [self.keys(kind)[0] for kind in ("idle", "busy", "deleted")]

    def expire(self):
        """Remove the unused keys from the model. No key of this test is unused for just about its lifetime."""
        for key in self.model:
            if trio.current_time() - self.used_at[key] > (self.options.get("forget_after") or math.inf):
                self.model[key] = None

    async def call(self, name, key, *arguments):
        self.used_at[key] = trio.current_time()
        return await self.caller.node.call(getattr(self.program, name), key, *arguments)

    async def put(self, keys):
        for key in keys:
            self.puts += 1
            await self.call("put", key, self.puts)
            self.model[key] = self.puts

    async def delete(self, keys):
        for key in keys:
            await self.call("delete", key)
            self.model[key] = None

    async def deploy(self, options, **settings):
        """Replace the nodes one at a time, and delete keys before, during and after that."""
        self.number += 1
        for kind in ("idle", "busy", "deleted", "deleted early", "deleted late"):
            await self.put(self.keys(kind))
        await self.delete(self.keys("deleted early"))
        self.program = Program(**options)
        for index, old in enumerate(self.machines):
            [self.machines[index]] = await self.cluster.start(1, self.program.app, **settings)
            await self.cluster.settled()
            await self.put(self.keys("busy"))
            await self.delete(self.keys("deleted")[index::3])
            await old.drain()
            await self.put(self.keys("busy"))
        await trio.sleep(70)
        await self.put(self.keys("busy"))
        await self.delete(self.keys("deleted late"))
        await trio.sleep(SETTLED)
        self.expire()

    async def crash(self):
        """Crash as many nodes as the states have to survive."""
        if self.options.get("durable"):
            await self.cluster.power_cut()
        else:
            victims = self.machines[: self.options.get("replicas", 0)]
            for machine in victims:
                machine.crash()
            await trio.sleep(20)
            for machine in victims:
                await machine.restart()
        await self.cluster.settled()

    async def check(self, keys=None):
        keys = list(self.model) if keys is None else keys
        expected = {key: self.program.blank if self.model[key] is None else self.model[key] for key in keys}
        assert {key: await self.call("get", key) for key in keys} == expected

    async def check_listing(self):
        listed = {key async for key in self.caller.node.keys(self.program.accounts)}
        assert listed == {key for key, value in self.model.items() if value is not None}

    def holders(self, key):
        return [machine for machine in self.machines if machine.node.ownership.store.get(("bank", key.encode()))]

    async def seconds_of(self, *calls):
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for function, *arguments in calls:
                nursery.start_soon(function, *arguments)
        return trio.current_time() - began


# The probes. Each checks the effect of one option, by the value that the running program has.


async def shows_in_deleted_keys(deploys):
    await deploys.check(deploys.keys("deleted"))


async def only_matching_keys_have_states(deploys):
    """A state that no pattern matches is hidden, and is back when one does."""
    if deploys.options["keys"].match("other"):
        await deploys.call("put", "other", 7)
    assert await deploys.call("get", "other") == (7 if deploys.options["keys"].match("other") else MISSING)


async def replicas_are_exact_after_an_opening(deploys):
    await trio.sleep(HOUR + SETTLED)  # the keys close, and no crashed node is expected back
    await deploys.put(deploys.one_of_each)
    await trio.sleep(10)
    holders = 0 if deploys.options.get("durable") else deploys.options["replicas"] + 1
    assert [len(deploys.holders(key)) for key in deploys.one_of_each] == [holders] * 3


async def writes_wait_for_synchronous_replicas(deploys):
    for key in deploys.one_of_each:
        await deploys.put([key])
        owner = deploys.cluster.owner_of(key, "bank")
        with deploys.cluster.latency(0.1, 0.1):
            seconds = await deploys.seconds_of((owner.node.call, deploys.program.put, key, deploys.model[key]))
        assert (seconds >= 0.2) == deploys.options["sync"]


async def keys_close_when_idle(deploys):
    await deploys.put(deploys.one_of_each)
    await trio.sleep(50)
    open_keys = {found.key.decode() for machine in deploys.machines for found in machine.node.ownership.open_keys()}
    assert [key in open_keys for key in deploys.one_of_each] == [deploys.options["idle"] > 50] * 3


async def running_calls_get_their_budget(deploys):
    for key in deploys.one_of_each:
        owner = deploys.cluster.owner_of(key, "bank")
        deploys.program.waits.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(deploys.call, "wait", key, 3.0)
            await trio.sleep(0.5)
            await owner.node.cordon()
        assert (owner.name in deploys.program.waits) == (deploys.options["budget"] > 3)
        await owner.node.uncordon()
        await deploys.cluster.settled()


async def calls_take_turns(deploys):
    for key in deploys.one_of_each:
        seconds = await deploys.seconds_of(*[(deploys.call, "wait", key, 1.0)] * 2)
        assert (seconds >= 2) == deploys.options["one_at_a_time"]


async def full_memory_refuses_or_evicts(deploys):
    written = []
    try:
        for index in range(40):
            await deploys.call("put", f"key large {index}", 1, "x" * 10_000)
            written.append(f"key large {index}")
    except StateMemoryFull, Overloaded:
        assert deploys.options["memory"]
        assert not deploys.options.get("evict")
    else:
        assert deploys.options.get("evict") or not deploys.options["memory"]
    if deploys.options.get("evict"):
        assert await deploys.call("get", written[0]) == 0
        await deploys.delete(list(deploys.model))
    await deploys.delete(written)


async def unused_keys_expire(deploys):
    await deploys.put(deploys.one_of_each)
    await trio.sleep(2 * HOUR)
    deploys.expire()
    await deploys.check_listing()


async def searches_find_the_keys(deploys):
    if deploys.options["find_by"]:
        found = await deploys.caller.node.find(deploys.program.accounts, {}, order="cents")
        existing = {key: value for key, value in deploys.model.items() if value is not None}
        assert {key: account.cents for key, account in found.states.items()} == existing


async def reminders_keep_their_bound(deploys):
    keys = [*deploys.keys("idle"), *deploys.keys("busy"), *deploys.keys("deleted")]
    await deploys.put(keys)
    await deploys.seconds_of(*[(deploys.call, "plan", key) for key in keys])
    await trio.sleep(30)
    assert deploys.program.most_reminding == deploys.options["reminders_at_once"]


async def calls_are_sent_or_refused(deploys):
    for key in deploys.one_of_each:
        await deploys.put([key, receiver := f"{key} receiver"])
        if deploys.options["sends"]:
            await deploys.call("pass_on", key, receiver, -9)
            deploys.model[receiver] = -9
        else:
            with pytest.raises(HandlerFailed, match="sends=True"):
                await deploys.call("pass_on", key, receiver, -9)
        await trio.sleep(5)
        await deploys.check([receiver])


@dataclass
class Change:
    before: object
    after: object
    probe: object
    beside: dict = None
    """Further options that this one needs."""
    stores: tuple = ("memory", "durable")
    """`own_keys` refuses some options for one of the two."""


CHANGES = {
    "keys": [Change(re.compile("key|other"), re.compile("key"), only_matching_keys_have_states)],
    "initial": [Change(lambda: Account(-5), lambda: Account(-7), shows_in_deleted_keys)],
    "auto_create": [Change(True, False, shows_in_deleted_keys)],
    "durable": [],  # it has no way back: see `test_turning_durable_on_keeps_all_keys_and_turning_it_off_hides_them`
    "replicas": [
        Change(0, 2, replicas_are_exact_after_an_opening),
        Change(2, 1, replicas_are_exact_after_an_opening),
        Change(1, 0, replicas_are_exact_after_an_opening, {"sync": False, "forget_after": 9 * HOUR}, ("memory",)),
    ],
    "sync": [Change(True, False, writes_wait_for_synchronous_replicas, stores=("memory",))],
    "idle": [Change(100, 10, keys_close_when_idle)],
    "budget": [Change(1, 10, running_calls_get_their_budget)],
    "one_at_a_time": [Change(True, False, calls_take_turns)],
    "memory": [Change(None, 100_000, full_memory_refuses_or_evicts, stores=("memory",))],
    "forget_after": [Change(None, HOUR, unused_keys_expire), Change(HOUR, 9 * HOUR, unused_keys_expire)],
    "evict": [
        Change(False, True, full_memory_refuses_or_evicts, {"memory": 100_000, "forget_after": 9 * HOUR}, ("memory",))
    ],
    "find_by": [Change((), ["cents"], searches_find_the_keys, stores=("durable",))],
    "reminders_at_once": [Change(3, 1, reminders_keep_their_bound)],
    "sends": [Change(False, True, calls_are_sent_or_refused)],
}
OPTIONS = [
    name for name, found in inspect.signature(Service.own_keys).parameters.items() if found.kind is found.KEYWORD_ONLY
]
CELLS = {
    f"{option}-{number}-{store}": (option, change, store)
    for option, changes in CHANGES.items()
    for number, change in enumerate(changes)
    for store in change.stores
}
IN_CI = {"replicas-0-memory", random.Random(0).choice([cell for cell in CELLS if cell.endswith("durable")])}


async def change_and_roll_back(option, change, store):
    common = {"replicas": 1, "durable": store == "durable", **(change.beside or {})}
    async with open_sim_cluster() as cluster:
        deploys = Deploys(cluster)
        await deploys.begin({**common, option: change.before})
        if option == "keys":
            await change.probe(deploys)
        await deploys.put(deploys.keys("idle in both"))
        for value in (change.after, change.before):
            await deploys.deploy({**common, option: value})
            await deploys.crash()
            await deploys.check([key for key in deploys.model if "both" not in key])
            await change.probe(deploys)
        await deploys.check()


@pytest.mark.costly
@pytest.mark.parametrize(
    "cell", [pytest.param(cell, marks=[] if cell in IN_CI else [pytest.mark.release]) for cell in CELLS]
)
def test_keys_have_the_guarantees_of_the_new_value(cell, seed):
    run_simulation(change_and_roll_back, *CELLS[cell], seed=seed)


@pytest.mark.quick
def test_each_option_has_a_case_and_a_row_in_the_manual():
    manual = (Path(__file__).parents[3] / "docs/reference/state.md").read_text()
    table = manual.partition("## Change an option")[2].partition("\n## ")[0]
    first_column = " ".join(re.findall(r"^\| ([^|]*) \|", table, flags=re.MULTILINE))
    assert list(CHANGES) == OPTIONS
    assert [option for option in OPTIONS if f"`{option}`" not in first_column] == []


def test_the_law_fails_if_idle_keys_get_no_replicas(monkeypatch):
    monkeypatch.setattr("swimring.ownership.replication.missing_replicas.DELAY", math.inf)
    with pytest.RaisesGroup(pytest.RaisesExc(AssertionError, match="key idle"), flatten_subgroups=True):
        run_simulation(change_and_roll_back, *CELLS["replicas-0-memory"], seed=0)


async def test_turning_durable_on_keeps_all_keys_and_turning_it_off_hides_them(cluster):
    deploys = Deploys(cluster)
    await deploys.begin({"replicas": 1})
    await deploys.deploy({"durable": True})
    await deploys.crash()
    await deploys.check()
    await deploys.check_listing()

    await deploys.deploy({"replicas": 1}, allow_field_changes=True)
    idle, busy = deploys.keys("idle"), deploys.keys("busy")
    assert [await deploys.call("get", key) for key in idle] == [0] * len(idle)
    await deploys.check(busy)


@pytest.mark.loses_data_on_purpose
async def test_a_bound_far_below_the_stored_states_loses_some_in_the_deploy(cluster):
    old, new = Program(), Program(memory=20_000)
    [first] = await cluster.start(1, old.app)
    keys = [f"key {index}" for index in range(20)]
    for key in keys:
        await first.node.call(old.put, key, 1, "x" * 3_000)
    [second] = await cluster.start(1, new.app)
    await cluster.settled()
    await first.drain()
    assert 0 < len([key async for key in second.node.keys(new.accounts)]) < len(keys)
