"""No code of a killed process has an effect after the kill, wherever its tasks run and whatever they wait for."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import AsyncIterator

import pytest
import trio

from swimring import CallError, Instrument, NodeClosed, Reminder, Request, Service, open_node
from swimring.recipes import Presence, Topics
from swimring.testing import also_on_kill, open_sim_cluster, open_simulated_network, run_simulation

ENDS = pytest.mark.parametrize("end", ["crash", "freeze"])


@contextlib.contextmanager
def cleanup(effects, name="cleanup"):
    try:
        yield
    finally:
        effects.append(name)


async def wait_with_cleanup(effects):
    with cleanup(effects):
        await trio.sleep_forever()


@ENDS
async def test_a_program_runs_no_cleanup_in_any_of_its_tasks(cluster, end):
    effects = []

    async def shielded():
        with trio.CancelScope(shield=True):
            await trio.sleep(2)
            effects.append("shielded")

    async def program(foreign):
        with cleanup(effects):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(shielded)
                foreign.start_soon(wait_with_cleanup, effects)
                trio.lowlevel.spawn_system_task(wait_with_cleanup, effects)

    async with trio.open_nursery() as nursery:  # it does not wait for the killed task
        process = await cluster.run("db", program, nursery)
        await trio.sleep(1)
        getattr(process, end)()
    assert await process.wait() is None
    await trio.sleep(60)
    assert effects == []


@ENDS
async def test_a_node_runs_no_cleanup_of_handlers_resources_and_observers(cluster, end):
    effects, shop = [], Service("shop")

    class Observer(Instrument):
        def call_finished(self, *_facts):
            effects.append("observer")

    @shop.resource
    @contextlib.asynccontextmanager
    async def pool(_node):
        with cleanup(effects, "resource"):
            yield

    @shop.on("order")
    async def order(request: Request) -> None:
        await wait_with_cleanup(effects)

    async def call():
        with pytest.raises((CallError, NodeClosed)):
            await node.node.call(order, "tea")

    async def beside(own):
        with own.observed_by(Observer()):
            await wait_with_cleanup(effects)

    [node] = await cluster.start(1, shop, beside=beside)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call)
        await trio.sleep(1)
        effects.clear()
        getattr(node, end)()
    await trio.sleep(60)
    assert effects == []


@pytest.mark.slow
def test_a_task_that_is_ready_at_the_kill_takes_no_further_step():
    async def count(steps):
        while True:
            steps.append(None)
            await trio.lowlevel.checkpoint()

    async def main():
        async with open_simulated_network() as network:
            process = await network.run("counter", count, steps := [])
            process.crash()
            before = len(steps)
            await trio.sleep(1)
            return len(steps) - before

    assert {run_simulation(main, seed=seed) for seed in range(8)} == {0}


async def test_a_process_that_kills_itself_ends_at_its_next_wait(cluster):
    effects = []

    async def program():
        async with trio.open_nursery() as nursery:
            with cleanup(effects):
                cluster.network.crash("db")
                nursery.start_soon(wait_with_cleanup, effects)
                await trio.lowlevel.checkpoint()

    await (await cluster.run("db", program)).wait()
    await trio.sleep(1)
    assert effects == []


async def test_a_killed_task_takes_nothing_from_a_channel_of_the_test(cluster):
    send, receive = trio.open_memory_channel(0)
    process = await cluster.run("worker", receive.receive)
    await trio.sleep(1)
    process.crash()
    await process.restart()
    await send.send("job")
    assert await process.wait() == "job"


async def test_the_bookkeeping_of_a_test_runs_once_at_the_end_of_its_block_or_at_the_kill(cluster):
    ended = []

    async def program(name):
        with also_on_kill(ended.append, name), also_on_kill(ended.append, "inner"):
            await trio.sleep(5)

    killed, other = await cluster.run("a", program, "killed"), await cluster.run("b", program, "returned")
    await trio.sleep(1)
    killed.crash()
    assert ended == ["inner", "killed"]
    await other.wait()
    assert ended[2:] == ["inner", "returned"]


async def test_paused_and_slow_nodes_can_be_killed_and_restarted(cluster):
    one, two, _ = await cluster.start(3)
    one.pause()
    with two.slow(30):
        await trio.sleep(5)
        one.crash()
        two.freeze()
    await one.restart()
    await two.restart()
    await cluster.nothing_left()


def test_killed_tasks_unwind_after_the_test_without_errors_logs_or_refusals(caplog):
    effects = []

    async def program():
        try:
            await trio.sleep_forever()
        finally:
            effects.append("unwound")
            logging.getLogger("db").error("lost")
            with trio.CancelScope(shield=True):
                try:
                    await trio.Event().wait()
                finally:
                    time.sleep(0)  # noqa: ASYNC251, TID251 - a call that is refused

    async def main():
        async with open_simulated_network() as network:
            (await network.run("db", program)).crash()
        return list(effects)

    assert run_simulation(main, seed=1) == []
    assert effects == ["unwound"]
    assert not caplog.records
    assert logging.root.manager.disable == logging.NOTSET


@pytest.mark.parametrize("options", [{"once": False}, {"once": True}, {"shared": True}])
def test_a_reminder_that_waits_at_the_end_of_a_simulation_has_not_failed(options):
    service = Service("alarms")
    alarms = service.own_keys(int, durable=True)
    failures, rung = [], []

    class Observer(Instrument):
        def handler_failed(self, error, **_):
            failures.append(error)

    @service.on("set")
    async def set_alarm(request: Request) -> None:
        await alarms.of(request).remind("ring", after=0.1)

    @alarms.on_reminder("ring", **options)
    async def ring(request: Request, reminder: Reminder) -> None:
        rung.append(request.key)
        await trio.sleep_forever()

    async def program(cluster):
        async with open_node(
            service, name="a", listen="0.0.0.0:7000", advertise="a:7000", insecure=True, instruments=[Observer()],
            storage=cluster.database.connect("a"), network=cluster.network.at("a"), host=cluster.network.host("a"),
        ) as node:  # fmt: skip
            await node.call(set_alarm, "ada")
            await trio.sleep_forever()

    async def main():
        async with open_sim_cluster() as cluster:
            await cluster.run("a", program, cluster)
            await trio.sleep(5)

    run_simulation(main, seed=0)
    assert (rung, failures) == (["ada"], [])


app = Service("app")


@app.on("wait")
async def wait(request: Request) -> None:
    await trio.sleep_forever()


@app.on("items")
async def items(request: Request) -> AsyncIterator[int]:
    yield 1
    await trio.sleep_forever()


async def read_items(node):
    async with node.peer("n2").open(items) as stream:
        async for _ in stream:
            pass


async def read_events(node):
    async with node.events() as events:
        async for _ in events:
            pass
    raise NodeClosed("the iteration has ended")


@ENDS
async def test_what_the_test_awaits_through_a_killed_node_raises(cluster, end):
    one, _, three = await cluster.start(3, app)
    await cluster.settled()
    node = one.node

    async def fails(error, function):
        with pytest.raises(error):
            await function(node)

    with cluster.half_open(one, three), cluster.partition(one, three), trio.fail_after(1):
        async with trio.open_nursery() as nursery:
            for name in ("n1", "n2", "n3"):
                nursery.start_soon(fails, (CallError, NodeClosed), lambda node, name=name: node.peer(name).call(wait))
            nursery.start_soon(fails, CallError, read_items)
            nursery.start_soon(fails, NodeClosed, read_events)
            nursery.start_soon(fails, NodeClosed, lambda node: node.wait_ring(app, nodes=9))
            await trio.sleep(0.1)
            getattr(one, end)()
        await fails(NodeClosed, lambda node: node.call(wait, "tea"))


@pytest.mark.parametrize("after", [0.1, 0.7, 1.5])
async def test_a_block_of_own_ends_with_its_killed_node_while_it_claims_or_saves(cluster, after):
    await cluster.start(2, app)
    await cluster.settled()
    owner = cluster.owner_of("job")

    async def work(node):
        with contextlib.suppress(NodeClosed):
            async with node.own("job", int, replicas=1) as own:
                while True:
                    await own.checkpoint(1)

    with cluster.latency(0.2, 0.2), trio.fail_after(after + 2):
        async with trio.open_nursery() as nursery:
            for node in cluster.nodes:  # the other one waits for the key
                nursery.start_soon(work, node.node)
            await trio.sleep(after)
            for node in sorted(cluster.nodes, key=lambda node: node is owner):
                node.freeze()


async def test_a_task_that_is_started_in_a_killed_process_never_runs(cluster):
    async def program(*, task_status):
        async with trio.open_nursery() as nursery:
            task_status.started(nursery)
            await trio.sleep_forever()

    async def save(effects):
        effects.append("saved")

    process = await cluster.run("db", program)
    process.crash()
    process.started.start_soon(save, effects := [])
    await trio.sleep(1)
    assert effects == []


async def test_a_nursery_of_the_test_does_not_wait_for_a_start_of_a_killed_process(cluster):
    async def child(*, task_status):
        await trio.sleep(2)
        task_status.started()

    async with trio.open_nursery() as nursery:
        process = await cluster.run("db", nursery.start, child)
        await trio.sleep(1)
        process.crash()


async def test_subscriptions_of_the_test_end_with_a_killed_node(cluster):
    topics, room = Topics("topics", int), Presence("room", int)
    one, _ = await cluster.start(2, topics, room)
    await cluster.settled()

    async def follow(block):
        with pytest.raises(NodeClosed):
            async with block as items:
                async for _ in items:
                    pass

    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow, topics.subscribe(one.node, "news"))
            nursery.start_soon(follow, room.watch(one.node, "hall"))
            await trio.sleep(1)
            one.freeze()


# -------------------------------------------------------------------------------------------------------- system tasks


async def beat():
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as own:
        while True:
            await own.sendto(b"alive", ("monitor", 9))
            await trio.sleep(1)


async def test_a_system_task_has_the_host_of_its_starter_and_ends_with_it(cluster):
    heard = []

    async def monitor():
        with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as own:
            await own.bind(("", 9))
            while True:
                heard.append(await own.recv(9))

    async def worker():
        trio.lowlevel.spawn_system_task(beat)
        await trio.sleep_forever()

    await cluster.run("monitor", monitor)
    process = await cluster.run("worker", worker)
    await trio.sleep(2.5)
    with cluster.isolate(process):
        await trio.sleep(10)
    process.crash()
    await trio.sleep(10)
    assert len(heard) == 3


async def test_system_tasks_are_cancelled_when_their_process_ends_in_good_order(cluster):
    effects = []

    async def program(*_node):
        trio.lowlevel.spawn_system_task(wait_with_cleanup, effects)

    await (await cluster.run("once", program)).wait()
    [node] = await cluster.start(1, beside=program)
    await node.drain()
    assert effects == ["cleanup", "cleanup"]
