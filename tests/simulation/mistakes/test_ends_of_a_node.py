"""What the cluster sees of a node that ends unasked: by a dead part, a crashed resource, or a cancelled start."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress

import pytest
import trio
import trio.testing

from swimring import CallError, Evicted, Request, Service, open_node
from swimring.client import connect
from swimring.gossip.suspicion_timers import SuspicionTimers
from swimring.ownership.activation.idle_keys import IdleKeys
from swimring.placement import Rebalancer
from swimring.swim import Status
from swimring.testing import SimulatedDatabase, open_sim_cluster, open_simulated_network, run_simulation
from swimring.testing.world.storage.database import StorageTrouble
from tests.support.simulation.awkward_outcomes import stray_cancellation

pytestmark = pytest.mark.crashes_on_purpose

KEYS = range(20)


class BugError(Exception):
    pass


async def bug():
    raise BugError


def counters(**options):
    app = Service("counters")
    app.own_keys(int, **{"replicas": 0} | options)

    @app.on("add", once=False)
    async def add(request: Request) -> int:
        request.own.state += 1
        await request.own.checkpoint()
        return request.own.state

    return app, add


def node_at(network, name, *services, **settings):
    place = {"listen": f"{name}:7979", "network": network.at(name), "host": network.host(name)}
    defaults = {"cluster": "c", "join": ["near:7979"], "insecure": True, "gradual": False}
    return open_node(*services, name=name, **place, **defaults | settings)


def nursery_of(part):
    """Return the nursery of a part of the node that the current task has opened last."""
    tasks = [task for nursery in trio.lowlevel.current_task().child_nurseries for task in nursery.child_tasks]
    return [task for task in tasks if task.name == f"swimring {part}"][-1].child_nurseries[0]


def status_of(name, node):
    return next((member.status for member in node.members if member.name == name), None)


# ---------------------------------------------------------------------------------------------------- a part that dies


@pytest.mark.parametrize("cause", ["storage", "membership", "eviction"])
def test_the_states_are_handed_off_after_the_end_of_a_part_that_this_does_not_need(cause):
    app, add = counters(replicas=0)

    async def serve_until_it_fails(network, near):
        async with node_at(network, "far", app):
            await near.wait_ring(nodes=2)
            for key in KEYS:
                await near.call(add, key)
            if cause == "eviction":
                await near.evict("far")
            else:
                nursery_of(cause).start_soon(bug)
            await trio.sleep_forever()

    async def main():
        async with open_simulated_network() as network, node_at(network, "near", app) as near:
            with pytest.raises(Evicted if cause == "eviction" else BugError):
                await serve_until_it_fails(network, near)
            assert {await near.call(add, key) for key in KEYS} == {2}

    run_simulation(main, seed=0)


@pytest.mark.loses_data_on_purpose
@pytest.mark.parametrize("has_died", [True, False])
def test_a_stop_waits_for_a_failing_storage_only_if_that_part_lives(has_died):
    app, add = counters(durable=True)

    async def fail_for_a_while(database, task_status):
        with database.inject(StorageTrouble(away=True)):
            task_status.started()
            await trio.sleep(3)

    async def main():
        database = SimulatedDatabase(0)
        async with open_simulated_network() as network, trio.open_nursery() as nursery:
            with suppress(BugError):
                async with node_at(network, "near", app, storage=database.connect("near")) as node:
                    await node.call(add, "key")
                    await nursery.start(fail_for_a_while, database)
                    with trio.move_on_after(0.1), suppress(CallError):
                        await node.call(add, "key")  # its save is repeated
                    began = trio.current_time()
                    if has_died:
                        nursery_of("storage").start_soon(bug)
                        await trio.sleep_forever()
            return trio.current_time() - began

    has_waited = run_simulation(main, seed=0) > 2
    assert has_waited is not has_died


@pytest.mark.parametrize("part", ["calls", "keys"])
def test_a_broken_node_leaves_at_once_although_its_block_and_a_task_take_long_to_end(part, caplog):
    app, add = counters(replicas=1)

    async def work_in_a_thread():
        with trio.CancelScope(shield=True):
            await trio.sleep(60)

    async def serve_until_it_fails(network, near):
        async with node_at(network, "far", app) as far:
            await near.wait_ring(nodes=2)
            for key in KEYS:
                await near.call(add, key)
            nursery_of(part).start_soon(work_in_a_thread)
            nursery_of(part).start_soon(bug)
            with trio.CancelScope(shield=True):
                await trio.sleep(5)
                assert not far.ready
                assert status_of("far", near) is Status.LEFT
                assert {await near.call(add, key) for key in KEYS} == {2}

    async def main():
        async with open_simulated_network() as network, node_at(network, "near", app) as near:
            with trio.fail_after(100), pytest.raises(BugError):
                await serve_until_it_fails(network, near)

    run_simulation(main, seed=0)
    events = [getattr(record, "event", None) for record in caplog.records]
    assert (events.count("node.broken"), events.count("handoff.cut")) == (1, 1)


@pytest.mark.parametrize("owner", [Rebalancer, SuspicionTimers, IdleKeys])
def test_a_duty_that_keeps_returning_ends_its_node(owner, monkeypatch):
    async def run(_self):
        await trio.sleep(1)

    async def serve(network):
        async with node_at(network, "near", counters()[0]):
            await trio.sleep(600)

    async def main():
        async with open_simulated_network() as network:
            with pytest.raises(RuntimeError, match="has ended"):
                await serve(network)

    monkeypatch.setattr(owner, "run", run)
    run_simulation(main, seed=0)


def test_a_part_that_dies_during_the_stop_ends_the_wait_for_it():
    app, _ = counters()

    async def stop_with_a_delay(network):
        async with node_at(network, "near", app, hand_over_within=300) as node:

            async def delay_and_fail():
                with node.delay_leaving():
                    await trio.sleep(1)
                    keys.start_soon(bug)
                    await trio.sleep_forever()

            keys = nursery_of("keys")
            nursery_of("calls").start_soon(delay_and_fail)
            await trio.sleep(0.1)

    async def main():
        async with open_simulated_network() as network:
            began = trio.current_time()
            with pytest.raises(BugError):
                await stop_with_a_delay(network)
            assert trio.current_time() - began < 20

    run_simulation(main, seed=0)


# ---------------------------------------------------------------------------------------------- leaving in good order


def test_a_task_of_a_service_can_make_its_node_leave():
    app, _ = counters()

    @app.task
    async def leave(node) -> None:
        if node.name == "far":
            await node.leave()

    async def main():
        async with (
            open_simulated_network() as network,
            node_at(network, "near", app) as near,
            node_at(network, "far", app),
        ):
            await trio.sleep(5)
            assert status_of("far", near) is Status.LEFT

    run_simulation(main, seed=0)


class CancelAfterSteps(trio.abc.Instrument):
    def __init__(self, steps):
        self.steps = steps
        self.scope = trio.CancelScope()

    def after_task_step(self, task):
        self.steps -= 1
        if self.steps == 0:
            self.scope.cancel()


@pytest.mark.parametrize(
    ("durable", "stride"),
    [(False, 37), *(pytest.param(durable, 1, marks=pytest.mark.release) for durable in (False, True))],
)
def test_a_start_that_is_cancelled_at_any_step_leaves_in_order(durable, stride):
    app, add = counters(durable=True) if durable else counters(replicas=0)

    async def cancel_start(steps):
        """Return whether the start has been complete by then."""
        database = SimulatedDatabase(0)
        has_started = False
        async with (
            open_simulated_network() as network,
            node_at(network, "near", app, storage=database.connect("near")) as near,
        ):
            await near.set_for_all("rate/counters", 10_000)  # a new node fetches this between its join and its block
            for key in KEYS:
                await near.call(add, key)
            trio.lowlevel.add_instrument(canceller := CancelAfterSteps(steps))
            began = trio.current_time()
            with canceller.scope:
                async with node_at(network, "far", app, storage=database.connect("far")):
                    has_started = True
                    await trio.sleep_forever()
            assert trio.current_time() - began < 20
            await trio.sleep(10)
            assert status_of("far", near) in {None, Status.LEFT}
            assert {await near.call(add, key) for key in KEYS} == {2}
        return has_started

    steps = 1
    while not run_simulation(cancel_start, steps, seed=0):
        steps += stride
    assert steps > 50


def test_a_start_that_is_cancelled_beside_a_silent_member_hands_back_its_states_soon():
    app, add = counters(replicas=0)

    async def main():
        async with open_sim_cluster() as cluster:
            [first] = await cluster.start(1, app, cluster="c")
            [silent] = await cluster.start(1, Service("other"), cluster="c")
            for key in KEYS:
                await first.node.call(add, key)
            await first.node.set_for_all("rate/other", 1000)
            await trio.sleep(5)
            silent.freeze()
            with trio.move_on_after(0.1):  # the two differ now, so a new node waits for the settings of both
                await first.node.set_for_all("rate/other", 2000)
            with trio.move_on_after(1.9) as start:
                async with node_at(cluster.network, "new", app, join=[str(first.node.me.address)]):
                    pytest.fail("the start has not waited")
            assert trio.current_time() - start.deadline < 10
            await trio.sleep(30)
            assert {await first.node.call(add, key) for key in KEYS} == {2}

    run_simulation(main, seed=1)


# --------------------------------------------------------------------------------------------- a resource that crashes


class Shop:
    """A service whose resource crashes on the node "far", while its block needs 20 s more, as a web server can."""

    def __init__(self, **options):
        self.app, self.add = counters(**options)
        self.crash = trio.Event()
        self.orders = []

        @self.app.resource
        @asynccontextmanager
        async def broker(node):
            async def read():
                await self.crash.wait()
                if node.name == "far":
                    raise BugError

            async with trio.open_nursery() as nursery:
                nursery.start_soon(read)
                yield
                nursery.cancel_scope.cancel()

        @self.app.health_check(every=1)
        async def has_broker(node) -> bool:
            return node.name != "far" or not self.crash.is_set()

        @self.app.on("order")
        async def order(request: Request) -> None:
            self.orders.append(request.node.name)

    @asynccontextmanager
    async def serving(self, network, **settings):
        with pytest.raises(BugError):
            async with node_at(network, "far", self.app, **settings) as far:
                with trio.CancelScope(shield=True):
                    yield far

    async def order_for_a_while(self, caller):
        """Return the nodes that have got a cast."""
        for _ in range(10):
            await trio.sleep(1)
            with suppress(CallError), trio.move_on_after(1):
                await caller.cast({"ns": "counters", "cmd": "order"})
        return set(self.orders)


@pytest.mark.parametrize("joins", ["before", "after"])
def test_no_member_sends_casts_to_the_only_provider_after_its_resource_has_crashed(joins):
    async def main():
        shop = Shop()
        async with open_simulated_network() as network, shop.serving(network, join=[]):
            if joins == "after":
                shop.crash.set()
                await trio.sleep(1)
            async with node_at(network, "near", join=["far:7979"]) as near:
                shop.crash.set()
                assert await shop.order_for_a_while(near) == set()

    run_simulation(main, seed=0)


def test_a_lone_node_refuses_clients_after_its_resource_has_crashed_and_answers_its_own_calls():
    async def main():
        shop = Shop()
        async with open_simulated_network() as network, shop.serving(network, join=[]) as far:
            async with connect("far:7979") as client:
                assert await client.call(shop.add, "key") == 1
                shop.crash.set()
                assert await shop.order_for_a_while(client) == set()
            assert await far.call(shop.add, "key") == 2

    run_simulation(main, seed=0)


def test_the_only_provider_still_lists_its_keys_after_its_resource_has_crashed():
    async def main():
        shop = Shop()
        async with open_simulated_network() as network, node_at(network, "near"), shop.serving(network) as far:
            for key in KEYS:
                await far.call(shop.add, key)
            shop.crash.set()
            await trio.sleep(3)
            assert len([key async for key in far.keys(shop.app)]) == len(KEYS)

    run_simulation(main, seed=0)


@pytest.mark.parametrize("delay", [0, 0.01, 5])
def test_the_states_of_a_service_are_handed_off_after_its_resource_has_crashed(delay):
    async def main():
        shop = Shop(replicas=0)
        async with open_simulated_network() as network, node_at(network, "near", shop.app) as near:
            async with shop.serving(network):
                await near.wait_ring(nodes=2)
                for key in KEYS:
                    await near.call(shop.add, key)
                shop.crash.set()
                await trio.testing.wait_all_tasks_blocked()
                await trio.sleep(delay)
            assert {await near.call(shop.add, key) for key in KEYS} == {2}

    run_simulation(main, seed=0)


@pytest.mark.parametrize("seed", ["near:7979", "multicast"])
def test_a_cancelled_block_may_shield_the_stop_of_its_node(seed):
    async def main():
        async with open_simulated_network() as network:
            with trio.move_on_after(60), trio.CancelScope() as stop:
                async with node_at(network, "near", join=[seed]) as node:
                    try:
                        await trio.sleep_forever()
                    finally:
                        stop.shield = True
            assert not node.ready

    run_simulation(main, seed=0)


def test_a_stray_cancellation_of_the_block_is_an_error():
    async def main():
        async with open_node(cluster="c"):  # a simulated network would report the cancellation itself
            raise stray_cancellation()

    with pytest.raises(RuntimeError, match="was cancelled, but the task was not"):
        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
