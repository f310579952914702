"""The law that a node is whole, or has ended.

Each lasting task of a running node is made to raise, and each of its nurseries is cancelled. Within 10 s the node has
all its tasks again and serves, or `open_node` has raised. The tasks come from Trio's tree, so a new one is covered too.
A simulated database has no tasks: tests/storage/test_storage_duties.py breaks those of the real ones.
"""

from __future__ import annotations

import random
import re
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from swimring import Request, Service, open_node
from swimring._internal.nested_errors import linked_errors
from swimring.duties import run_duty
from swimring.testing import SimulatedDatabase, open_simulated_network, run_simulation
from tests.support.access.access_teams import Teams
from tests.support.simulation.task_failures import BugError, Victim, failures_of, tasks_below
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


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    return Teams(tmp_path_factory.mktemp("certificates")).unchecked("inventory")


@asynccontextmanager
async def open_two_nodes(tls):
    database = SimulatedDatabase(0)
    async with open_simulated_network() as network:

        def node_at(name):
            place = {"listen": f"{name}:7979", "network": network.at(name), "host": network.host(name)}
            settings = {"storage": database.connect(name), "join": ["near:7979", "multicast"], "gradual": False}
            return open_node(memory, durable, name=name, tls=tls, insecure=True, **place, **settings)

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


async def list_failures(tls):
    async with open_two_nodes(tls) as (near, victim):
        await add_to_all(near, 1)
        await trio.sleep(3)
        return sorted(failures_of(victim.root))


async def survive(failure, tls):
    async with open_two_nodes(tls) as (near, victim):
        await add_to_all(near, 1)
        await trio.sleep(3)
        duties = victim.duties()
        await failures_of(victim.root)[failure]()
        await trio.sleep(WITHIN)
        await trio.testing.wait_all_tasks_blocked()  # a health check may be due at this very moment
        if victim.ended.is_set():
            assert victim.error is not None, "the node has ended in silence"
            if failure.endswith("raises"):
                assert any(isinstance(error, BugError) for error in linked_errors(victim.error))
        else:
            assert victim.node.ready
            assert "far" in near.ring("memory")
            assert duties - victim.duties() == set()
        await add_to_all(near, 2)


@pytest.fixture(scope="module")
def all_failures(tls):
    return run_simulation(list_failures, tls, seed=0)


def test_the_tree_has_the_duties_of_each_part(all_failures):
    duties = ("/prober/lateness", "/suspicions", "/calls/rebalancer", "/copies/parcels", "/storage/storage")
    for duty in (*duties, "/certificate files", "/multicast"):
        assert any(failure.endswith(f"{duty} raises") for failure in all_failures)


NO_DUTIES = {
    "holds something open for the node": r"/(storage|storage/storage|membership|membership/gossip|calls|keys)",
    "is, or supervises, code of the program": r"/resource .*|/calls/(health|tasks) of .*",
    "ends with its connection or member": r"/calls/((reception/)?connection|supervisor|watch/neighbour)\b.*",
    "has one thing to do": r".*/(name check|name watch|settling|state|equal settings)",
    "ends when the node leaves": r".*/(seed watch|ring follower|copies due|state memory|move into the storage)",
    "ends with its service": r"/keys/key expiry",
}
"""The paths of the tasks that do not need `run_duty`, by the reason."""


def test_each_task_is_a_duty_or_has_a_reason_to_return(tls):
    def is_duty(task):
        return any(frame.f_code is run_duty.__code__ for frame, _ in task.iter_await_frames())

    async def list_other_tasks():
        async with open_two_nodes(tls) as (near, victim):
            await add_to_all(near, 1)
            await trio.sleep(3)
            return [path for path, task in tasks_below(victim.root) if not is_duty(task)]

    paths = run_simulation(list_other_tasks, seed=0)
    assert [path for path in paths if not re.fullmatch("|".join(NO_DUTIES.values()), path)] == []


SHARES = 16


@pytest.mark.parametrize("share", [0, *marked(pytest.mark.release, range(1, SHARES))])
def test_a_duty_that_fails_works_again_or_ends_its_node(share, all_failures, tls):
    failures = list(all_failures)
    random.Random(0).shuffle(failures)
    broken = {}
    for failure in failures[share::SHARES]:
        try:
            run_simulation(survive, failure, tls, seed=0)
        except* Exception as errors:  # noqa: BLE001 - one report has all failures
            broken[failure] = [repr(error) for error in linked_errors(errors) if not isinstance(error, ExceptionGroup)]
    assert broken == {}
