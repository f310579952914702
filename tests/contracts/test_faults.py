"""Each kind of fault has the same effect in a simulation and on processes, or the manual lists it as lacking.

A contract asserts that something does not happen, that it takes at least some time, or that it happens in the end. None
asserts that something is quick.
"""

# ruff: noqa: TID251, ASYNC110 - the clocks of `time` are under test, and no event of a process reaches the test

import contextlib
import functools
import re
import time
from types import SimpleNamespace

import pytest
import trio

from swimring import Address, CallError, issue_certificate
from swimring.testing import (
    FAULT_KINDS,
    MORE_FAULT_KINDS,
    PASS,
    DiskTrouble,
    DiskVerdict,
    FaultStep,
    PacketKind,
    SimCluster,
    Verdict,
    current_seed,
    open_real_cluster,
    open_sim_cluster,
    run_simulation,
)
from swimring.testing.clusters.cluster_faults import Faults
from swimring.testing.clusters.skips import ONLY_SIMULATED
from swimring.testing.processes.relayed_machine import RelayedNetwork
from tests.support.databases.tcp_postgres import tcp_postgres
from tests.support.suite.hanging import HANGS
from tests.support.suite.pytest_process import ROOT
from tests.support.system.fault_probes import add, alive, app, clocks, file, ledger, stock, wait, where

pytestmark = pytest.mark.slow

__all__ = ["tcp_postgres"]
SEED = 3
A_WHILE = 0.25
"""Seconds for which a contract waits for what must not happen."""
COVERED = set()
"""The methods of `Faults` and the kinds of steps whose effects a contract asserts."""


def simulated(contract):
    async def main():
        async with open_sim_cluster() as cluster:
            await contract(cluster)

    run_simulation(main, seed=SEED)


def on_processes(contract, **settings):
    async def main():
        with trio.fail_after(3 * HANGS):
            async with open_real_cluster(seed=SEED, faults=True, **settings) as cluster:
                await contract(cluster)

    trio.run(main)


def in_both_worlds(*faults):
    COVERED.update(faults)

    def decorate(contract):
        def test(run):
            run(contract)

        worlds = [
            pytest.param(simulated, id="simulated"),
            pytest.param(on_processes, id="real", marks=pytest.mark.slow),
        ]
        return pytest.mark.parametrize("run", worlds)(test)

    return decorate


async def stalls(function, *args, seconds=A_WHILE):
    with trio.move_on_after(seconds) as scope:
        await function(*args)
    return scope.cancelled_caught


async def seconds_of(function, *args):
    began = trio.current_time()
    await function(*args)
    return trio.current_time() - began


# --------------------------------------------------------------------------------------------- the sockets of nodes


class Machine:
    """A host with the network that a node would have there, and no node: what arrives is what a contract has sent."""

    def __init__(self, cluster, name):
        self.name = name
        if isinstance(cluster, SimCluster):
            self.network, self._host = cluster.network.at(name), name
        else:
            cluster.relay.boot(name)
            self.network, self._host = RelayedNetwork(name, cluster.relay.port), "127.0.0.1"

    async def bind(self, closing):
        self.binding, self._closing = await self.network.bind(Address(self._host, 0)), closing
        closing.callback(self.binding.close)
        return self

    async def dial(self, other):
        near = await self._closing.enter_async_context(await self.network.connect(other.binding.address))
        return near, await self._closing.enter_async_context((await other.binding.listener.accept())[0])

    async def send(self, other, *payloads):
        for payload in payloads:
            await self.binding.datagrams.send(payload, other.binding.address)

    async def receive(self, count=1):
        found = []
        while len(found) < count:
            found += [payload for payload, _ in await self.binding.datagrams.receive()]
        return found

    async def reaches(self, other):
        await self.send(other, b"ping")
        return await other.receive() == [b"ping"]

    async def misses(self, other):
        return await stalls(self.reaches, other)


def on_machines(*faults):
    def decorate(contract):
        async def with_machines(cluster):
            async with contextlib.AsyncExitStack() as closing:
                await contract(cluster, *[await Machine(cluster, name).bind(closing) for name in "abc"])

        return in_both_worlds(*faults)(with_machines)

    return decorate


@on_machines("partition")
async def test_a_cut_is_silent_and_what_has_stalled_arrives_after_it(cluster, a, b, c):
    near, far = await a.dial(b)
    with cluster.partition(a, b):
        await near.send_all(b"late")
        assert await a.misses(b)
        assert await b.misses(a)
        assert await stalls(far.receive_some)
        assert await stalls(a.dial, b)
        assert await a.reaches(c)
        assert await c.reaches(b)
    assert await far.receive_some(1) == b"l"
    assert await a.reaches(b)  # and the datagram of the cut never comes


@on_machines("isolate")
async def test_an_isolated_machine_reaches_no_other(cluster, a, b, c):
    with cluster.isolate(a):
        assert await a.misses(b)
        assert await c.misses(a)
        assert await b.reaches(c)


@on_machines("one_way")
async def test_a_cut_of_one_direction_leaves_the_other(cluster, a, b, c):
    near, far = await a.dial(b)
    with cluster.one_way(b, a):
        await near.send_all(b"?")
        assert await far.receive_some() == b"?"
        await far.send_all(b"!")
        assert await stalls(near.receive_some)
        assert await a.reaches(b)
        assert await b.misses(a)
    assert await near.receive_some() == b"!"


def ends_of_tunnel(source, target):
    """Return the wait of each end until bytes pass from ``source`` to ``target``; both count, as either may dial."""
    sends = functools.partial(source.network._wait_for_tunnel, target.binding.address, outbound=True)
    receives = functools.partial(target.network._wait_for_tunnel, source.binding.address, outbound=False)
    return sends, receives


@on_machines("break_link")
async def test_a_broken_link_drops_packets_and_leaves_the_tunnels_that_a_cut_stops(cluster, a, b, c):
    with cluster.break_link(a, b):
        assert await a.misses(b)
        assert await b.misses(a)
        assert await stalls(a.dial, b)
        assert await a.reaches(c)
        for wait_until_bytes_pass in ends_of_tunnel(a, b):
            await wait_until_bytes_pass()
    with cluster.break_link(a, b, one_way=True):
        assert await a.misses(b)
        assert await b.reaches(a)
    with cluster.one_way(a, b):
        for wait_until_bytes_pass in ends_of_tunnel(a, b):
            assert await stalls(wait_until_bytes_pass, seconds=4 * A_WHILE)
        for wait_until_bytes_pass in ends_of_tunnel(b, a):
            await wait_until_bytes_pass()


@on_machines("flapping")
async def test_a_flapping_link_begins_cut_and_lets_bytes_pass_in_between(cluster, a, b, c):
    near, far = await a.dial(b)
    began = trio.current_time()
    async with cluster.flapping(a, b, interval=0.5):
        await trio.lowlevel.checkpoint()
        await trio.lowlevel.checkpoint()
        await near.send_all(b"x")
        assert await far.receive_some() == b"x"
        assert trio.current_time() - began >= 0.5


@on_machines("half_open")
async def test_a_half_open_connection_is_silent_and_a_new_one_works(cluster, a, b, c):
    old, old_end = await a.dial(b)
    with cluster.half_open(a, b):
        await old.send_all(b"x")
        new, new_end = await a.dial(b)
        await new.send_all(b"y")
        assert await new_end.receive_some() == b"y"
        assert await stalls(old_end.receive_some)


@on_machines("refuse")
async def test_a_machine_refuses_new_connections_and_keeps_its_old_ones(cluster, a, b, c):
    near, far = await a.dial(b)
    with cluster.refuse(b):
        with pytest.raises(ConnectionRefusedError):
            await a.dial(b)
        await near.send_all(b"x")
        assert await far.receive_some() == b"x"
        assert await a.reaches(b)


@on_machines("loss", "duplication", "corruption", "reordering")
async def test_datagrams_are_lost_doubled_corrupted_and_reordered(cluster, a, b, c):
    with cluster.loss(1, b):
        assert await a.misses(b)
        assert await a.reaches(c)
    with cluster.duplication(1):
        await a.send(b, b"twice")
        assert await b.receive(2) == [b"twice", b"twice"]
    with cluster.corruption(1):
        await a.send(b, bytes(8))
        assert [int.from_bytes(one).bit_count() for one in await b.receive()] == [1]
    numbers = [bytes([number]) for number in range(50)]
    with cluster.latency(0, 0), cluster.reordering(0.5):
        await a.send(b, *numbers)
        arrived = await b.receive(50)
    assert arrived != numbers == sorted(arrived)


@on_machines("latency", "bandwidth")
async def test_a_slow_or_narrow_link_takes_its_time(cluster, a, b, c):
    near, far = await a.dial(b)

    async def transfer(size):
        await near.send_all(bytes(size))
        while size:
            size -= len(await far.receive_some())

    with cluster.latency(0.2, 0.3):
        assert await seconds_of(a.reaches, b) >= 0.2
        assert await seconds_of(transfer, 1) >= 0.2
    with cluster.bandwidth(20_000):
        assert await seconds_of(transfer, 6_000) >= 0.29


@on_machines("inject")
async def test_a_fault_of_the_user_judges_each_packet(cluster, a, b, c):
    fault = SimpleNamespace(judge=lambda packet: Verdict(cut=True) if packet.kind is PacketKind.DATAGRAM else PASS)
    with cluster.inject(fault):
        assert await a.misses(b)
        await a.dial(b)


# ------------------------------------------------------------------------------------------------------------ nodes


async def sees(node, *names):
    """Wait until the process of ``node`` sees exactly these nodes alive. No event of it reaches the test."""
    while await node.node.peer(node.name).call(alive) != list(names):
        await trio.sleep(0.1)


@in_both_worlds("pause", "join")
async def test_both_sides_of_a_partition_give_each_other_up_and_get_calls(cluster):
    one, two = await cluster.start(2, app, profile="local")
    await cluster.settled()
    assert current_seed() == SEED
    with cluster.partition(one, two):
        assert await stalls(one.node.peer("n2").call, where)  # the calls of the test are behind the cut, too
        await sees(one, "n1")
        await sees(two, "n2")
        async with cluster.load(lambda node, number: node.call(where, number), rate=100, only=range(0, 60, 2)) as load:
            while len(load.numbers) < 30:
                await trio.sleep(0.1)
    assert load.numbers == [*range(0, 60, 2)]
    assert {(record.asker, record.value) for record in load.records if record.value} == {("n1", "n1"), ("n2", "n2")}
    await cluster.settled()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.run_faults, [FaultStep(0, "pause", ("n2",), HANGS)])
        await sees(one, "n1")
        nursery.cancel_scope.cancel()
    await cluster.run_faults([FaultStep(0, "join", ("n1",), 0)])
    await cluster.settled()
    await sees(two, "n1", "n2", "n3")


@in_both_worlds()
async def test_a_call_crosses_a_broken_link_and_no_partition(cluster):
    one, two, _ = await cluster.start(3, app, profile="lan")
    await cluster.settled()
    with cluster.break_link(one, two):
        while True:
            with contextlib.suppress(CallError):  # a connection from before the break has to fall silent first
                assert await one.node.peer("n2").call(where) == "n2"
                break
            await trio.sleep(0.1)
        with cluster.partition(one, two):
            assert await stalls(one.node.peer("n2").call, where, seconds=1)


@in_both_worlds("crash", "freeze")
async def test_a_peer_learns_of_a_kill_by_a_reset_which_a_cut_and_a_lost_machine_hold_back(cluster):
    one, two, three = await cluster.start(3, app, profile="wan")  # slow to give up a silent member
    await cluster.settled()
    ended = {"n2": trio.Event(), "n3": trio.Event()}

    async def wait_at(name):
        with pytest.raises(CallError):
            await one.node.peer(name).call(wait)
        ended[name].set()

    async with trio.open_nursery() as nursery:
        for name in ended:
            nursery.start_soon(wait_at, name)
            await one.node.peer(name).call(where)
            await one.node.peer(name).call(where)  # the call that waits has arrived before this one
        with cluster.isolate(two):
            two.crash()
            three.freeze()
            assert await stalls(ended["n2"].wait, seconds=1)
        await ended["n2"].wait()
        assert not ended["n3"].is_set()
        nursery.cancel_scope.cancel()


@in_both_worlds("clock_skew", "full_disk", "failing_disk", "slow_disk", "inject_disk")
async def test_faults_of_clocks_and_disks_reach_the_handlers_of_their_node_only(cluster):
    (one,) = await cluster.start(1, app)
    (two,) = await cluster.start(1, app, skew=-86_400)
    await cluster.settled()
    here, there = one.node.peer("n1").call, one.node.peer("n2").call

    async def days_ahead(call):
        true, boot_time = time.time(), time.monotonic()
        monotonic, *walls = await call(clocks)
        assert abs(monotonic - boot_time) < 3_600
        return {round((wall - true) / 86_400) for wall in walls}

    with cluster.clock_skew(3 * 86_400, one):
        assert (await days_ahead(here), await days_ahead(there)) == ({3}, {-1})
    assert await days_ahead(here) == {0}

    assert await here(file, None, "first") == "first"
    with cluster.full_disk(one):
        assert (await here(file, None, "second"), await here(file)) == ("StoreFull", "first")
        assert await there(file, None, "other") == "other"
    with cluster.failing_disk(1, one):
        assert (await here(file), await there(file)) == ("StoreError", "other")
    with cluster.inject_disk(DiskTrouble(DiskVerdict(full=True), frozenset([two.name]))):
        assert await there(file, None, "more") == "StoreFull"
    with cluster.slow_disk(0.2, 0.3, one):
        assert await seconds_of(here, file) >= 0.2


@in_both_worlds("drain", "wipe", "replace", "power cut")
async def test_steps_that_end_a_node_keep_its_files_or_delete_them(cluster):
    (node,) = await cluster.start(1, app, profile="local")
    for kind, left, how in [
        ("drain", "kept", "drain n1"), ("power cut", "kept", "n1 machine lost"), ("wipe", "", "n1 killed"),
        ("replace", "", "drain n1"),
    ]:  # fmt: skip
        await cluster.settled()
        await node.node.peer("n1").call(file, None, "kept")
        before = node.node
        await cluster.run_faults([FaultStep(0, kind, ("n1",), 0)])
        await cluster.settled()
        assert cluster.history.faults[-2].text == how
        assert node.node is not before
        assert await node.node.peer("n1").call(file) == left


async def storage_contract(cluster):
    one, two = await cluster.start(2, ledger)
    await cluster.settled()
    here, there = (next(key for key in range(100) if cluster.owner_of(key) is node) for node in (one, two))

    async def is_acknowledged(key):
        with trio.move_on_after(1), contextlib.suppress(CallError):
            return bool(await one.node.call(add, key))
        return False

    async def recovers():
        while not await is_acknowledged(here):
            await trio.sleep(0.1)

    await recovers()
    with cluster.slow_storage(0.2, 0.25, one):
        assert await seconds_of(one.node.call, add, here) >= 0.4
    with cluster.isolate(one):  # which spares the database
        await one.node.call(add, here)
    with cluster.storage_away(one):
        assert not await is_acknowledged(here)
        assert await one.node.call(add, there) == 1
    await recovers()
    with cluster.failing_storage(1, one):
        assert not await is_acknowledged(here)
    await recovers()


test_a_node_has_no_write_acknowledged_without_its_storage = in_both_worlds(
    "storage_away", "slow_storage", "failing_storage"
)(storage_contract)
pytest.mark.swimring_allow_gaps(test_a_node_has_no_write_acknowledged_without_its_storage)  # its call sends no packet


@pytest.mark.slow
@pytest.mark.swimring_allow_gaps
def test_the_same_holds_for_postgresql_in_a_schema_that_is_dropped(tcp_postgres):
    database = tcp_postgres.new_database()
    tables = "SELECT DISTINCT schemaname FROM pg_tables WHERE tablename LIKE 'swimring%'"

    async def contract(cluster):
        await storage_contract(cluster)
        assert tcp_postgres.execute(tables, database=database) == [tuple(tcp_postgres.schemas(database))]

    on_processes(contract, storage=tcp_postgres.url(database))
    assert (tcp_postgres.schemas(database), tcp_postgres.execute(tables, database=database)) == ([], [])


@pytest.mark.slow
def test_a_seed_gives_the_same_owners_and_steps_in_both_worlds():
    owners = []
    plans = []

    async def contract(cluster):
        one, _ = await cluster.start(2, app)
        await cluster.settled()
        owners.append([await one.node.call(where, key) for key in range(40)])
        kinds = [(kind, 0.01, 0.05) for kind in ("partial partition", "one way", "pause", "clock", "slow storage")]
        steps = [*await cluster.random_faults(2, kinds=kinds), await cluster.random_fault(kinds=kinds)]
        plans.append((steps, [one.text for one in cluster.history.faults]))

    simulated(contract)
    on_processes(contract)
    assert plans[0] == plans[1]
    assert len(plans[0][0]) > 4
    assert owners[0] == owners[1]
    assert set(owners[0]) == {"n1", "n2"}


# ----------------------------------------------------------------------------------------- what one world lacks

LACKING = {
    "slow": lambda cluster: cluster.random_faults(0, kinds=["crash", "slow"], among=SimpleNamespace(name="n1")),
    "weight": lambda cluster: cluster.run_faults(
        [FaultStep(60, "loss", ("n1",), 1), FaultStep(0, "weight", ("n1",), 1)]
    ),
    "clock_drift": lambda cluster: cluster.clock_drift(0.1, []),
    "drift": lambda cluster: cluster.start(1, app, drift=0.1),
    "torn_writes": lambda cluster: cluster.torn_writes(),
    "forgetful_disk": lambda cluster: cluster.forgetful_disk(),
    "check": lambda cluster: cluster.check(),
    "rules": lambda _: open_real_cluster(rules=()).__aenter__(),
    "rows": lambda cluster: cluster.database.rows,
    "tables": lambda cluster: cluster.database.tables,
    "run": lambda cluster: cluster.run("host", trio.sleep_forever),
}


@pytest.mark.parametrize("what", ONLY_SIMULATED)
def test_what_processes_lack_skips_the_test_at_once_and_says_why(what):
    async def contract(cluster):
        with pytest.raises(pytest.skip.Exception, match=re.escape(f"{what} cannot be had on processes: ")) as skipped:
            await LACKING[what](cluster)
        assert str(skipped.value).endswith(ONLY_SIMULATED[what])
        assert not cluster.history.faults

    on_processes(contract)


def test_an_opener_without_a_name_in_a_module_skips_the_test_and_settings_of_virtual_time_do_not():
    async def contract(cluster):
        with pytest.raises(pytest.skip.Exception, match="only if a module has a name for it"):
            await cluster.start(1, app, resources=[stock.opened_by(lambda _node: contextlib.nullcontext())])

    on_processes(contract, time_limit=1, skip_time=False)


@pytest.fixture
def tls(tmp_path):
    access = tmp_path / "access.toml"
    access.write_text(
        'identities = { app = "spiffe://test/app", ledger = "spiffe://test/ledger" }\n'
        'services.app = { run_by = "app" }\n'
        'services.ledger = { run_by = "ledger", allow.app = ["add"] }\n'
    )
    return {team: issue_certificate(team, access=access, folder=tmp_path) for team in ("app", "ledger")}


@pytest.mark.parametrize("run", [simulated, pytest.param(on_processes, marks=pytest.mark.slow)])
def test_the_calls_of_a_test_have_the_identity_of_their_node_also_after_a_restart(run, tls):
    async def contract(cluster):
        (caller,) = await cluster.start(1, app, tls=tls["app"])
        (keeper,) = await cluster.start(1, ledger, tls=tls["ledger"])
        await cluster.settled()
        assert await caller.node.call(add, "k") == 1
        keeper.crash()
        await keeper.restart()
        await cluster.settled()
        assert await caller.node.call(add, "k") == 2
        with pytest.raises(PermissionError, match="ledger may not call app/where"):
            await keeper.node.call(where)

    run(contract)


async def test_certificates_skip_a_test_whose_calls_all_come_from_one_member(tls):
    async with open_real_cluster() as cluster:
        with pytest.raises(pytest.skip.Exception, match="use --swimring-real-faults"):
            await cluster.start(1, app, tls=tls["app"])


def test_a_simulation_lacks_only_the_proxy():
    async def contract(cluster):
        with pytest.raises(
            pytest.skip.Exception, match="proxy leads to a real server, which a simulation cannot reach"
        ):
            await cluster.proxy("BANK_URL", "http://127.0.0.1:8080")

    simulated(contract)


def test_the_table_of_the_manual_lists_what_each_world_lacks():
    page = (ROOT / "docs/reference/testing.md").read_text()
    table = page.partition("### What only one kind of cluster has")[2].partition("\n#")[0]
    listed = {"simulation": set(), "processes": set()}
    for names, world in re.findall(r"^\| (.*?) \| (simulation|processes) \|", table, re.MULTILINE):
        listed[world].update(re.findall(r"`[^`]*?(\w+)[=\"]?`", names))
    assert listed == {"simulation": {*ONLY_SIMULATED, "opened_by"}, "processes": {"proxy"}}


def test_each_fault_has_a_contract_or_is_listed_as_lacking():
    methods = {name for name in vars(Faults) if not name.startswith("_")}
    # These kinds of steps are the methods with fixed arguments.
    of_methods = {
        "partition", "partial partition", "one way", "broken link", "one way link", "flapping", "half open",
        "refusal", "loss", "duplication", "reordering", "corruption", "latency", "bandwidth", "clock", "drift",
        "disk", "full disk", "failing disk", "storage", "slow storage", "failing storage",
    }  # fmt: skip
    assert (methods | {*FAULT_KINDS, *MORE_FAULT_KINDS} - of_methods) - ONLY_SIMULATED.keys() == COVERED
