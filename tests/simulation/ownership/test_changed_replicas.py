"""A change of ``replicas`` reaches idle keys, and no former or absent replica brings a deleted key back."""

import re
from collections import Counter

import pytest
import trio

from swimring import Reminder, Request, Service
from swimring.identity import Fence
from swimring.service import KeyedStates
from swimring.state import ReplicaStore, StateCopy
from swimring.testing import open_sim_cluster, run_simulation

KEYS = [f"cart {number}" for number in range(12)]


class Carts:
    def __init__(self, **options):
        self.app = app = Service("carts")
        self.carts = carts = app.own_keys(str, **{"idle": 30, "replicas": 0, **options})
        self.reminded = []

        @app.on("put", once=True)
        async def put(request: Request, text: str, remind_in: int = 0) -> None:
            carts.of(request).state = text
            if remind_in:
                await carts.of(request).remind("buy", after=remind_in)

        @app.on("delete", once=True)
        async def delete(request: Request) -> None:
            await carts.of(request).delete()

        @app.on("get", idempotent=True)
        async def get(request: Request) -> str:
            return carts.of(request).state

        @carts.on_reminder("buy", once=False)
        async def buy(request: Request, reminder: Reminder) -> None:
            self.reminded.append(request.key)

        self.put, self.delete, self.get = put, delete, get


CALLS = Carts()


async def call_all(machine, handler, *arguments, keys=KEYS):
    return [await machine.node.call(handler, key, *arguments) for key in keys]


async def roll(cluster, machines, program, **options):
    new = []
    for machine in machines:
        new += await cluster.start(1, program.app, **options)
        await cluster.settled()
        await machine.drain()
    return new


def count_copies(machines):
    return sum(len(machine.node.ownership.store) for machine in machines)


@pytest.mark.parametrize("deletes_at_once", [False, pytest.param(True, marks=pytest.mark.release)])
async def test_a_former_replica_that_was_absent_brings_no_deleted_key_back(cluster, deletes_at_once):
    old = await cluster.start(3, Carts(replicas=2).app)
    await cluster.settled()
    await call_all(old[0], CALLS.put, "tea")
    first, second, absent = await roll(cluster, old, Carts(replicas=1))
    await trio.sleep(70)
    absent.pause()
    await trio.sleep(100)
    await call_all(first, *((CALLS.delete,) if deletes_at_once else (CALLS.put, "milk")))
    absent.resume()
    await trio.sleep(100)
    if not deletes_at_once:
        await call_all(first, CALLS.delete)
    await trio.sleep(400)
    assert count_copies([first, second, absent]) == 0
    assert not any(await call_all(first, CALLS.get))


async def test_no_write_waits_for_the_former_replicas_of_a_key_that_stays_open(cluster):
    old = await cluster.start(3, Carts(replicas=2).app)
    await cluster.settled()
    await call_all(old[0], CALLS.put, "tea")
    await roll(cluster, old, Carts(replicas=0))
    owner = cluster.owner_of(KEYS[0], "carts")
    await owner.node.call(CALLS.get, KEYS[0])
    with cluster.latency(0.1, 0.1):
        began = trio.current_time()
        await owner.node.call(CALLS.put, KEYS[0], "milk")
        assert trio.current_time() - began < 0.1
        await trio.sleep(1)  # the copies travel in the background
    await owner.node.call(CALLS.delete, KEYS[0])
    await trio.sleep(2)
    owner.crash()
    await trio.sleep(20)
    assert await cluster.running[0].node.call(CALLS.get, KEYS[0]) == ""


async def test_the_tombstone_of_an_expiring_key_waits_for_an_absent_member(cluster):
    program = Carts(replicas=1, forget_after=60)
    machines = await cluster.start(3, program.app)
    await cluster.settled()
    await call_all(machines[0], CALLS.put, "tea", 400)
    machines[2].pause()
    await trio.sleep(20)
    await call_all(machines[0], CALLS.delete)
    await trio.sleep(130)
    machines[2].resume()
    await trio.sleep(400)
    assert (program.reminded, count_copies(machines)) == ([], 0)


async def test_old_tombstones_of_expiring_keys_make_room_for_new_keys(cluster):
    stays, crashes = await cluster.start(2, Carts(forget_after=10, memory=20_000).app)
    await cluster.settled()
    crashes.crash()
    await trio.sleep(15)
    for number in range(70):  # their tombstones would fill the bound
        await stays.node.call(CALLS.put, f"ticket {number}", "paid")
        await stays.node.call(CALLS.delete, f"ticket {number}")
        await trio.sleep(2)
    assert 15 < stays.node.ownership.store.deleted < 40


@pytest.mark.parametrize("bound", ["state_memory", pytest.param("memory", marks=pytest.mark.release)])
async def test_added_replicas_leave_room_for_new_keys_and_the_rest_is_counted(cluster, caplog, bound):
    of_node, of_keys = ({bound: 300_000}, {}) if bound == "state_memory" else ({}, {bound: 300_000})
    keys = [f"old {number}" for number in range(150)]
    old = await cluster.start(2, Carts(**of_keys).app, **of_node)
    await cluster.settled()
    await call_all(old[0], CALLS.put, "x" * 1_500, keys=keys)
    new = await roll(cluster, old, Carts(replicas=1, **of_keys), **of_node)
    await trio.sleep(200)

    warnings = [record for record in caplog.records if getattr(record, "event", "") == "key.under_replicated"]
    lacking = 2 * len(keys) - count_copies(new)
    assert 0 < lacking < len(keys)
    assert sum(record.args[0] for record in warnings) == lacking
    await call_all(new[0], CALLS.put, "x" * 1_500, keys=KEYS[:5])

    await call_all(new[0], CALLS.delete, keys=keys[:110])
    await trio.sleep(1_000)
    assert count_copies(new) == 2 * (40 + 5)


async def test_a_service_that_is_replaced_on_a_lone_node_adds_its_replicas(cluster):
    [first] = await cluster.start(1, Carts().app)
    await call_all(first, CALLS.put, "tea")
    await first.node.remove_service("carts")
    await first.node.add_service(Carts(replicas=1).app)
    await trio.sleep(70)
    [second] = await cluster.start(1, Carts(replicas=1).app)
    await trio.sleep(10)
    assert count_copies([first, second]) == 2 * len(KEYS)


async def test_the_replicas_of_a_job_do_not_fall_to_those_of_a_matching_declaration(cluster):
    machines = await cluster.start(2, Carts().app)
    await cluster.settled()
    async with cluster.owner_of("job", "carts").node.own("job", int, replicas=1) as own:
        await own.checkpoint(1)
    await trio.sleep(200)
    assert count_copies(machines) == 2


async def test_a_job_gets_no_more_replicas_than_it_asks_for_beside_a_matching_declaration(cluster):
    machines = await cluster.start(2, Carts(replicas=1).app)
    await cluster.settled()
    async with cluster.owner_of("job", "carts").node.own("job", int, replicas=0) as own:
        await own.checkpoint(1)
    await trio.sleep(70)
    assert count_copies(machines) == 1


async def test_added_replicas_neither_delay_an_expiry_nor_disturb_a_reminder(cluster):
    old = await cluster.start(2, Carts(forget_after=300).app)
    await cluster.settled()
    await call_all(old[0], CALLS.put, "tea", keys=KEYS[:6])
    await call_all(old[0], CALLS.put, "tea", 340, keys=KEYS[6:])
    await trio.sleep(100)
    program = Carts(replicas=1, forget_after=300)
    new = await roll(cluster, old, program)
    await trio.sleep(150)
    assert count_copies(new) == 2 * len(KEYS)
    await trio.sleep(110)
    assert sorted(program.reminded) == sorted(KEYS[6:])
    assert await call_all(new[0], CALLS.get) == [""] * 6 + ["tea"] * 6


@pytest.mark.parametrize("keys", [1_000, pytest.param(200_000, marks=pytest.mark.release)])
def test_a_join_and_a_crash_visit_no_key_if_the_replicas_have_not_changed(monkeypatch, keys):
    visits = Counter()
    scan, find = ReplicaStore.scan, KeyedStates.find

    def count_scanned(store, service=None):
        for found in scan(store, service):
            visits["scanned"] += 1
            yield found

    def count_found(states, key):
        visits["looked up"] += 1
        return find(states, key)

    async def main():
        async with open_sim_cluster() as cluster:
            machines = {machine.name: machine for machine in await cluster.start(3, program.app)}
            await cluster.settled()
            ring = machines["n1"].node.ring("carts")
            for key in (f"cart {number}".encode() for number in range(keys)):
                for name in ring.owners(key, 2):
                    copy = StateCopy(state_key=("carts", key), fence=Fence(2, "n1"), sequence=1, replicas=1, state=b"`")
                    machines[name].node.ownership.store.put(copy)
            monkeypatch.setattr(ReplicaStore, "scan", count_scanned)
            monkeypatch.setattr(KeyedStates, "find", count_found)
            await cluster.start(1, program.app)
            await trio.sleep(100)
            machines["n2"].crash()
            await trio.sleep(100)
            assert (count_copies(cluster.running), visits) == (2 * keys, {})

    program = Carts(replicas=1, keys=re.compile("^cart"))
    run_simulation(main, seed=0)
