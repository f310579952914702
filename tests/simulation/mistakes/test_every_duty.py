"""The law that a node is whole, or has ended.

Each lasting task of a running node is made to raise, and each of its nurseries is cancelled. Within 10 s the node has
all its tasks again and serves, or `open_node` has raised. The tasks come from Trio's tree, so a new one is covered too.
"""

from __future__ import annotations

import random
import re
from contextlib import asynccontextmanager
from functools import cache, partial

import pytest
import trio
import trio.testing

from swimring import Request, Service, open_node
from swimring._internal.nested_errors import linked_errors
from swimring.testing import SimulatedDatabase, open_simulated_network, run_simulation
from tests.support.suite.tiers import marked

pytestmark = pytest.mark.crashes_on_purpose

WITHIN = 10
KEYS = range(8)

memory = Service("memory")
memory.own_keys(int, replicas=1, forget_after=1000)
durable = Service("durable")
durable.own_keys(int, durable=True, forget_after=1000)


async def count(request: Request) -> int:
    request.own.state += 1
    await request.own.checkpoint()
    return request.own.state


@memory.on("add")
async def add_in_memory(request: Request) -> int:
    return await count(request)


@durable.on("add")
async def add_durably(request: Request) -> int:
    return await count(request)


@memory.task
async def background(node) -> None:
    await trio.sleep_forever()


@memory.health_check(every=1)
async def check(node) -> None:
    pass


@memory.resource
@asynccontextmanager
async def resource(node):
    yield


class BugError(Exception):
    pass


async def make_task_raise(task, error):
    """Deliver ``error`` as Trio delivers a Ctrl-C: where the task waits."""

    def throw():
        raise error

    await trio.testing.wait_all_tasks_blocked()
    task._attempt_abort(throw)


async def raise_bug(task):
    await make_task_raise(task, BugError())


async def raise_stray_cancelled(task):
    with trio.move_on_after(0):
        try:
            await trio.sleep_forever()
        except trio.Cancelled as cancelled:
            stray = cancelled
    await make_task_raise(task, stray)


async def cancel_nursery(number, task):
    task.child_nurseries[number].cancel_scope.cancel()


def tasks_below(task, path=""):
    """Yield the tasks by their paths, in which connections and workers are all alike."""
    for nursery in task.child_nurseries:
        for child in sorted(nursery.child_tasks, key=lambda child: child.name):
            below = f"{path}/{re.sub(r'^swimring | (of|to) near$', '', child.name)}"
            if not below.endswith("idle worker"):  # they come and go with the load
                yield below, child
                yield from tasks_below(child, below)


def failures_of(root):
    """Return each way to break the tree, by its description."""
    found = {}
    for path, task in [("", root), *tasks_below(root)]:
        if task is not root:
            found[f"{path} raises"] = partial(raise_bug, task)
            found[f"{path} raises Cancelled"] = partial(raise_stray_cancelled, task)
        for number in range(len(task.child_nurseries)):
            found[f"nursery {number} of {path or '/'} is cancelled"] = partial(cancel_nursery, number, task)
    return found


class Victim:
    """A node in a task of its own."""

    def __init__(self):
        self.ended = trio.Event()
        self.error = None

    async def run(self, opening, task_status):
        try:
            async with opening as self.node:
                self.root = trio.lowlevel.current_task()
                task_status.started()
                await trio.sleep_forever()
        except Exception as error:  # noqa: BLE001 - the law judges it
            self.error = error
        self.ended.set()

    def duties(self):
        return {(path, len(task.child_nurseries)) for path, task in tasks_below(self.root)}


@asynccontextmanager
async def open_two_nodes(*services):
    database = SimulatedDatabase(0)
    async with open_simulated_network() as network:

        def node_at(name):
            place = {"listen": f"{name}:7979", "network": network.at(name), "host": network.host(name)}
            settings = {"storage": database.connect(name), "join": ["near:7979"], "insecure": True, "gradual": False}
            return open_node(*services, name=name, **place, **settings)

        async with node_at("near") as near, trio.open_nursery() as nursery:
            victim = Victim()
            await nursery.start(victim.run, node_at("far"))
            await trio.sleep(3)
            yield near, victim
            near.hurry()
            victim.node.hurry()
            nursery.cancel_scope.cancel()


async def add_to_all(node, expected):
    with trio.fail_after(WITHIN):
        for handler in (add_in_memory, add_durably):
            assert [await node.call(handler, key) for key in KEYS] == [expected] * len(KEYS)


async def list_failures():
    async with open_two_nodes(memory, durable) as (near, victim):
        await add_to_all(near, 1)
        await trio.sleep(3)
        return sorted(failures_of(victim.root))


async def survive(failure):
    async with open_two_nodes(memory, durable) as (near, victim):
        await add_to_all(near, 1)
        await trio.sleep(3)
        duties = victim.duties()
        await failures_of(victim.root)[failure]()
        await trio.sleep(WITHIN)
        if victim.ended.is_set():
            assert victim.error is not None, "the node has ended in silence"
            if failure.endswith("raises"):
                assert any(isinstance(error, BugError) for error in linked_errors(victim.error))
        else:
            assert victim.node.ready
            assert "far" in near.ring("memory")
            assert duties - victim.duties() == set()
        await add_to_all(near, 2)


@cache
def all_failures():
    return run_simulation(list_failures, seed=0)


def test_the_tree_has_the_duties_of_each_part():
    for duty in ("/prober/lateness", "/suspicions", "/calls/rebalancer", "/copies/parcels", "/storage/storage"):
        assert any(failure.endswith(f"{duty} raises") for failure in all_failures())


SHARES = 16


@pytest.mark.parametrize("share", [0, *marked(pytest.mark.release, range(1, SHARES))])
def test_a_duty_that_fails_works_again_or_ends_its_node(share):
    failures = list(all_failures())
    random.Random(0).shuffle(failures)
    broken = {}
    for failure in failures[share::SHARES]:
        try:
            run_simulation(survive, failure, seed=0)
        except* Exception as errors:  # noqa: BLE001 - one report has all failures
            broken[failure] = [repr(error) for error in linked_errors(errors) if not isinstance(error, ExceptionGroup)]
    assert broken == {}
