"""An open client recovers by itself: after a fault it answers at most 9 s later than a new one."""

from collections.abc import AsyncIterator
from contextlib import nullcontext, suppress
from functools import partial

import pytest
import trio

from swimring import CallError, ConfigError, ConnectionLost, Request, Service, Unreachable
from swimring.client import connect
from swimring.client.connection_pool import ConnectionPool
from swimring.recipes import LockLost, Locks
from swimring.testing import open_sim_cluster, run_simulation

SEED_NAME = "ring:7979"
app = Service("names")
locks = Locks("locks", replicas=1)


@app.on("name", idempotent=True)
async def name(request: Request) -> str:
    return request.node.name


@app.on("sender")
async def sender(request: Request) -> str:
    return request.peer


@app.on("nap", idempotent=True)
async def nap(request: Request, seconds: float) -> str:
    await trio.sleep(seconds)
    return "awake"


@app.on("quiet")
async def quiet(request: Request) -> AsyncIterator[int]:
    yield 0
    await trio.sleep_forever()


@pytest.fixture
def simulate(seed):
    """Run a scenario with a cluster and its nodes. The name `ring` leads to the first node."""

    async def main(scenario, count, settings):
        async with open_sim_cluster(rules=(), skip_time=False) as cluster:
            nodes = await cluster.start(count, app, locks, **settings)
            await cluster.settled()
            cluster.network.set_name("ring", "n1")
            await scenario(cluster, nodes)

    return lambda scenario, count, **settings: run_simulation(main, scenario, count, settings, seed=seed)


def key_at(mesh, owner, service=app):
    return next(key for key in map(str, range(999)) if mesh.lookup(key, service).name == owner)


async def time_to_answer(mesh):
    async def insist(key):
        while True:
            with suppress(CallError):
                return await mesh.call(name, key)
            await trio.sleep(0.5)

    began = trio.current_time()
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            for key in "abcdefgh":
                nursery.start_soon(insist, key)
    return trio.current_time() - began


async def replace_all(cluster, nodes, _client, *, end="freeze", after=0, **settings):
    for node in nodes:
        getattr(node, end)()
    await trio.sleep(after)
    successors = await cluster.start(2, app, **settings)
    cluster.network.set_name("ring", *(node.name for node in successors))


async def replace_in_a_pause(cluster, nodes, client, *, before, after):
    client.pause()
    await trio.sleep(before)
    await replace_all(cluster, nodes, client, after=after)
    client.resume()


async def lose_the_followed(cluster, nodes, _client):
    nodes[0].freeze()
    cluster.network.set_name("ring", "n2")


async def cut_off(cluster, nodes, client):
    with cluster.partition(client, nodes):
        await trio.sleep(22)


async def forget_connections(cluster, nodes, _client):
    return cluster.network.half_open("old", [node.name for node in nodes])


FAULTS = {
    "all are killed": (partial(replace_all, end="crash"), 9),
    "other points": (partial(replace_all, end="crash", points=300), 9),
    "all are lost for long": (partial(replace_all, after=33), 9),
    "lost in a pause": (partial(replace_in_a_pause, before=0, after=30), 9),
    "hung up and lost in a pause": (partial(replace_in_a_pause, before=20, after=0), 9),
    "the followed node is lost": (lose_the_followed, 2),
    "cut off": (cut_off, 9),
    # The two exceptions of the reference. The connections end after 15 s, and then the call is repeated.
    "all are lost and replaced at once": (replace_all, 16),
    "a firewall forgets": (forget_connections, 16),
}


@pytest.mark.parametrize("forward", [False, True], ids=["direct", "forward"])
@pytest.mark.parametrize(("fault", "most"), FAULTS.values(), ids=FAULTS)
def test_after_a_fault_an_open_client_answers_soon_after_a_new_one(simulate, seed, fault, most, forward):
    async def scenario(cluster, nodes):
        connected = trio.Event()
        fault_ended = trio.Event()

        async def old_client():
            async with connect(SEED_NAME, forward=forward) as mesh:
                await time_to_answer(mesh)
                connected.set()
                await fault_ended.wait()
                return await time_to_answer(mesh)

        old = await cluster.run("old", old_client)
        await connected.wait()
        await trio.sleep(seed * 1.7 % 10)
        with await fault(cluster, nodes, old) or nullcontext():
            fault_ended.set()
            async with connect(SEED_NAME, forward=forward, lazy=True) as new:
                quickest = await time_to_answer(new)
            assert await old.wait() - quickest <= most

    simulate(scenario, 4)


@pytest.mark.parametrize("manager", ["n1", "n2"])
def test_a_lock_outlasts_the_loss_of_the_followed_machine(simulate, manager):
    async def scenario(_cluster, nodes):
        async with connect(SEED_NAME) as mesh:
            keys = (key for key in map(str, range(999)) if mesh.lookup(key, locks).name == manager)
            key = next(key for key in keys if mesh.replicas(key, 1, locks)[0].name != "n1")
            async with locks.hold(mesh, key):
                await trio.sleep(4)
                for node in nodes:
                    if node.name in {"n1", manager}:
                        node.freeze()
                await trio.sleep(20)

    simulate(scenario, 5)


def test_a_lost_lock_names_its_cause(simulate):
    async def scenario(_cluster, nodes):
        async with connect(SEED_NAME) as mesh:
            with pytest.raises(LockLost, match="no renewal succeeded") as raised:
                async with locks.hold(mesh, "report"):
                    nodes[0].crash()
                    await trio.sleep_forever()
        assert str(raised.value) == "report"
        assert isinstance(raised.value.__cause__, Unreachable)

    simulate(scenario, 1)


def test_a_call_outlasts_a_stall_of_the_followed_node(simulate):
    async def scenario(_cluster, nodes):
        async with connect(SEED_NAME) as mesh, trio.open_nursery() as nursery:
            await trio.sleep(2)
            nodes[0].pause()
            nursery.start_soon(mesh.request, {"ns": "names", "cmd": "name"})  # it is not repeated
            await trio.sleep(6)
            nodes[0].resume()

    simulate(scenario, 1)


class WatcherSteps(trio.abc.Instrument):
    count = 0

    def before_task_step(self, task):
        self.count += "TopologyWatcher" in task.name


def test_neither_an_idle_subscriber_nor_an_answered_call_causes_a_ping(simulate, monkeypatch):
    pings = []

    async def note_ping(connection):
        pings.append(connection)

    async def scenario(_cluster, _nodes):
        async with connect(SEED_NAME) as mesh:
            for owner in "n1", "n2", "n1", "n2":
                await mesh.call(name, key_at(mesh, owner))
                await trio.sleep(3)
            assert not pings
            async with mesh.open(quiet, "k"):
                trio.lowlevel.add_instrument(steps := WatcherSteps())
                await trio.sleep(5)
                steps_before = steps.count
                await trio.sleep(60)
                assert steps.count == steps_before > 0
                assert len(pings) == 1

    monkeypatch.setattr("swimring.client.connection.Connection.confirm", note_ping)
    simulate(scenario, 2)


@pytest.mark.parametrize("stranger", [{}, {"cluster": "other"}], ids=["alone", "of another cluster"])
def test_distant_members_win_against_a_near_seed(simulate, stranger):
    async def scenario(cluster, nodes):
        async with connect(SEED_NAME) as mesh:
            await cluster.start(1, app, join=(), **stranger)
            cluster.network.set_name("ring", "n4")
            with cluster.network.latency(0.3, 0.3, "n2"), cluster.network.latency(0.3, 0.3, "n3"):
                nodes[0].crash()
                await trio.sleep(10)
                assert {member.name for member in mesh.members} == {"n1", "n2", "n3"}

    simulate(scenario, 3)


def test_a_forwarding_client_does_not_wait_for_members_that_are_out_of_reach(simulate):
    async def scenario(cluster, nodes):
        async def behind_a_proxy():
            async with connect(SEED_NAME, forward=True) as mesh:
                await trio.sleep(10)
                return await mesh.within(4).call(name, key_at(mesh, "n1"))

        client = await cluster.run("web", behind_a_proxy)
        await trio.sleep(1)
        client.pause()
        await trio.sleep(20)
        cluster.network.set_name("ring", "n2")
        with cluster.partition(client, nodes[:1]):
            client.resume()
            assert await client.wait() == "n1"

    simulate(scenario, 2)


@pytest.mark.parametrize("has_other_connection", [False, True])
def test_a_forwarding_client_keeps_its_node_when_their_connection_is_replaced(simulate, has_other_connection):
    async def scenario(cluster, nodes):
        home = nodes[0].node
        async with connect(SEED_NAME, forward=True, secret=secret) as mesh:
            old, new = await home.request({"ns": "swimring", "cmd": "keys"})
            key = key_at(mesh, "n2")
            if has_other_connection:
                async with mesh.open(quiet, key) as items:
                    await anext(items)
            for member in nodes:
                await member.node.request({"ns": "swimring", "cmd": "use key", "identity": new})
            await home.request({"ns": "swimring", "cmd": "remove key", "identity": old})
            await trio.sleep(0.5)
            with cluster.network.latency(0.15, 0.15, "n1"):  # n2 would win a race
                assert await mesh.call(sender, key) == "n1"

    secret = [b"1" * 32, b"2" * 32]
    simulate(scenario, 2, secret=secret)


def test_impatient_calls_pass_a_silent_forwarding_node_after_one_head_start(simulate):
    async def scenario(cluster, nodes):
        home = nodes[0].node
        async with connect(SEED_NAME, forward=True, secret=secret) as mesh:
            old, new = await home.request({"ns": "swimring", "cmd": "keys"})
            key = key_at(mesh, "n2")
            for member in nodes:
                await member.node.request({"ns": "swimring", "cmd": "use key", "identity": new})
            await home.request({"ns": "swimring", "cmd": "remove key", "identity": old})
            await trio.sleep(0.5)
            nodes[0].pause()
            answers = []
            for _ in range(6):
                with trio.move_on_after(0.6):
                    answers.append(await mesh.call(sender, key))
            nodes[0].resume()
            assert answers

    secret = [b"1" * 32, b"2" * 32]
    simulate(scenario, 2, secret=secret)


def test_a_name_leads_past_a_node_that_accepts_and_stalls(simulate):
    async def scenario(cluster, nodes):
        nodes[0].pause()
        cluster.network.set_name("ring", "n1", "n2")
        with trio.fail_after(1.5):
            async with connect(SEED_NAME):
                nodes[0].resume()

    simulate(scenario, 2)


def test_a_distant_client_dials_only_one_address_of_a_name(simulate):
    async def visit():
        async with connect(SEED_NAME):
            pass

    async def scenario(cluster, _nodes):
        cluster.network.set_name("ring", "n1", "n2")
        cluster.network.host("far")
        with cluster.network.latency(0.1, 0.1, "far"):
            await (await cluster.run("far", visit)).wait()
        assert cluster.network.statistics("far").connections_dialled == 1

    simulate(scenario, 2)


@pytest.mark.parametrize("hosts", [("n1", "n2"), ("n2", "n1")])
def test_a_wrong_secret_fails_at_once_beside_a_silent_address(simulate, hosts):
    async def scenario(cluster, nodes):
        nodes[1].freeze()
        cluster.network.set_name("ring", *hosts)
        with trio.fail_after(1), pytest.raises(ConfigError, match="secret"):
            async with connect(SEED_NAME, secret=bytes(range(1, 33))):
                pass

    simulate(scenario, 2, secret=bytes(range(32)))


def crash_links(monkeypatch, *lifetimes):
    """Let each new link crash after the next of these seconds. Return the list of those that are left."""
    left = list(lifetimes)

    async def crash(_pool):
        if left:
            await trio.sleep(left.pop(0))
            raise ZeroDivisionError

    monkeypatch.setattr(ConnectionPool, "follow_files", crash)
    return left


@pytest.mark.crashes_on_purpose
def test_a_crash_costs_only_the_calls_in_flight_although_the_seed_is_silent(simulate, monkeypatch):
    async def scenario(cluster, _nodes):
        answers = []
        with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True):
            async with connect(SEED_NAME) as mesh:
                (stranger,) = await cluster.start(1, app, join=())
                stranger.freeze()
                cluster.network.set_name("ring", "n2")
                async with locks.hold(mesh, "report"), mesh.follow(quiet, "k") as items:
                    await anext(items)
                    with pytest.raises(ConnectionLost):
                        await mesh.call(nap, "k", 99.0)
                    answers.append(await mesh.within(3).call(name, "k"))
                    answers.append(await anext(items))
                    await trio.sleep(20)
                answers.append("released")
        assert answers == ["n1", 0, "released"]

    crash_links(monkeypatch, 20)
    simulate(scenario, 1)


@pytest.mark.crashes_on_purpose
def test_links_that_keep_crashing_are_opened_about_once_a_second(simulate, monkeypatch):
    async def scenario(_cluster, _nodes):
        with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True), trio.move_on_after(5):
            async with connect(SEED_NAME) as mesh:
                await mesh.wait_gone("n1")

    left = crash_links(monkeypatch, *[0] * 20)
    simulate(scenario, 1)
    assert 10 <= len(left) <= 15
