"""A chaos test that passes has tested something: its calls were answered, its rules asked, and its faults felt."""

from contextlib import suppress

import pytest
import trio

from swimring import Request, Service
from swimring.errors import ConfigError, StorageError
from swimring.testing import (
    FAULT_KINDS,
    FaultStep,
    InvariantBroken,
    open_real_cluster,
    open_sim_cluster,
    run_simulation,
)
from swimring.testing.clusters.fault_plans import plan_faults
from swimring.testing.processes.real_cluster import RealNode

pytestmark = pytest.mark.slow

app = Service("counter")
counts = app.own_keys(int, durable=True)


@app.on("add", once=True)
async def add(request: Request, has_typo: bool = False) -> None:
    own = counts.of(request)
    own.state = 1 + (own.sate if has_typo else own.state)


def raises(kind, match):
    return pytest.RaisesGroup(pytest.RaisesExc(kind, match=match), flatten_subgroups=True, allow_unwrapped=True)


# --------------------------------------------------------------------------------------------------- loads and rules


async def test_a_handlers_error_of_programming_is_unexplained(cluster):
    await cluster.start(1, app)
    async with cluster.load(lambda node, number: node.call(add, "a", number == 1), rate=10) as load:
        await trio.sleep(1)
    assert load.failed_unexplained == 1


@pytest.mark.parametrize("action", [lambda node, _: node.call(add, "a", True), lambda node, _: node.cal(add, "a")])
@pytest.mark.swimring_allow_gaps
async def test_a_load_fails_if_such_errors_leave_no_call_acknowledged(cluster, action):
    await cluster.start(1, app)
    with raises(AssertionError, "checked nothing.*AttributeError"):
        async with cluster.load(action, rate=10):
            await trio.sleep(1)


async def test_a_load_that_a_fault_fails_throughout_passes(cluster):
    await cluster.start(1, app)
    with cluster.storage_away():
        async with cluster.load(lambda node, _: node.call(add, "a"), rate=10, only=[0]) as load:
            await trio.sleep(1)
    assert (load.acknowledged, load.failed) == (0, 1)


async def is_never_kept(node, number, value):
    return False


@pytest.mark.parametrize("mistake", [{"has_typo": "yes"}, {"cmd": "ad"}, {"ns": "count"}], ids=str)
async def test_a_load_with_a_check_fails_if_no_call_fits_a_handler(cluster, mistake):
    async def action(node, number):
        await node.request({"ns": "counter", "cmd": "add", "key": "a", **mistake})

    await cluster.start(1, app)
    async with cluster.load(action, rate=10):  # a test of refusals
        await trio.sleep(2)
    with raises(AssertionError, "checked nothing.*(InvalidRequest|NoSuchHandler)"):
        async with cluster.load(action, rate=10, check=is_never_kept):
            await trio.sleep(2)


@pytest.mark.swimring_allow_gaps
async def test_a_load_with_a_check_passes_while_its_service_is_down(cluster):
    [only] = await cluster.start(1, app)
    await cluster.start(1)
    await cluster.settled()
    await only.drain()
    await cluster.settled()
    async with cluster.load(lambda node, _: node.call(add, "a"), rate=10, check=is_never_kept, only=[0]) as load:
        await trio.sleep(2)
    assert [type(record.error).__name__ for record in load.records] == ["ServiceDown"]


@pytest.mark.parametrize("durable", ["never", "from the start", "added"])
def test_the_default_faults_break_the_database_only_if_a_node_has_durable_keys(durable):
    def draws_storage(seed):
        return plan_faults(["n1"], 1, kinds=FAULT_KINDS, at_most=1, seed=(seed, 1))[0].fault == "storage"

    async def scenario():
        async with open_sim_cluster() as cluster:
            [one] = await cluster.start(1, app if durable == "from the start" else Service("plain"))
            if durable == "added":
                await one.node.add_service(app)
            return await cluster.random_faults(1), await cluster.random_fault(kinds=[("storage", 1, 1)])

    plan, named = run_simulation(scenario, seed=next(filter(draws_storage, range(100))))
    assert any(step.fault == "storage" for step in plan) is (durable != "never")
    assert named.fault == "storage"


async def test_a_lost_call_counts_once(cluster):
    async def is_kept(node, number, value):
        return False

    await cluster.start(1, app)
    async with cluster.load(lambda node, _: node.call(add, "a"), rate=10, check=is_kept) as load:
        await trio.sleep(1)
    await load.find_losses(is_kept)
    assert load.lost == load.acknowledged > 0


@pytest.mark.parametrize("seed", range(3))
def test_a_rule_that_breaks_in_skipped_time_fails(seed):
    async def main():
        async with open_sim_cluster() as cluster:
            await cluster.start(1, app)
            cluster.check(lambda _: ["too old"] if 300 < trio.current_time() < 18_000 else [])
            await trio.sleep_until(18_000)

    with raises(InvariantBroken, "too old"):
        run_simulation(main, seed=seed)


# -------------------------------------------------------------------------------------------------------------- faults


@pytest.mark.parametrize("is_drawn", [True, False])
async def test_a_drawn_partition_cuts_off_the_host_of_the_test_and_a_written_one_does_not(cluster, nursery, is_drawn):
    await cluster.run("a", trio.serve_tcp, lambda stream: stream.aclose(), 80)
    if is_drawn:
        nursery.start_soon(lambda: cluster.random_fault(kinds=[("partition", 5, 5)]))
    else:
        nursery.start_soon(cluster.run_faults, [FaultStep(0, "partition", ("a",), 5)])
    await trio.sleep(1)
    async with await trio.open_tcp_stream("a", 80):
        assert (trio.current_time() >= 5) == is_drawn


async def test_a_node_does_not_start_while_its_database_is_away(cluster):
    with cluster.storage_away(), raises(StorageError, "refused"):
        await cluster.start(1, app)


@pytest.mark.parametrize("kind", ["crash", "power cut", "join"])
@pytest.mark.parametrize(
    "fault", [lambda one: one.storage_away(), lambda one: one.failing_disk(1), lambda one: one.full_disk()]
)
async def test_a_plan_repeats_a_start_that_another_fault_fails(cluster, kind, fault):
    await cluster.start(1, app)
    async with trio.open_nursery() as nursery:
        with fault(cluster):
            nursery.start_soon(cluster.run_faults, [FaultStep(0, kind, ("n1",), 0.1)])
            await trio.sleep(3)
    assert len(cluster.running) == len(cluster.nodes) == 1 + (kind == "join")
    await cluster.nodes[-1].node.call(add, "a")


async def test_a_plan_gives_a_start_up_if_the_fault_never_ends(cluster):
    await cluster.start(1, app)
    with cluster.storage_away(), raises(StorageError, "refused"):
        await cluster.run_faults([FaultStep(0, "crash", ("n1",), 0.1)])


# ------------------------------------------------------------------------------------------------------- on processes


async def test_a_plan_repeats_the_start_of_a_process():
    async with open_real_cluster(faults=True) as cluster:
        [node] = await cluster.start(1, app)
        async with trio.open_nursery() as nursery:
            with cluster.failing_disk(1):
                nursery.start_soon(cluster.run_faults, [FaultStep(0, "crash", ("n1",), 0)])
                while len(node.hash_seeds) < 3:  # noqa: ASYNC110 - no event reports an attempt to start
                    await trio.sleep(0.1)
        assert node.running


@pytest.mark.parametrize("fault", [lambda one, bank: one.loss(1, bank), lambda one, bank: one.isolate([])])
@pytest.mark.swimring_allow_gaps
async def test_a_fault_of_a_proxy_that_no_node_uses_fails_the_test(fault):
    with raises(AssertionError, "no node has connected through the proxy BANK"):
        async with open_real_cluster(faults=True) as cluster:
            with fault(cluster, await cluster.proxy("BANK", "127.0.0.1:1")):
                pass


async def test_a_proxy_takes_only_faults_of_the_network():
    async with open_real_cluster(faults=True) as cluster:
        bank = await cluster.proxy("BANK", "127.0.0.1:1")
        for fault in cluster.storage_away, cluster.full_disk:
            with raises(ConfigError, "only faults of the network"):
                fault(bank)
        with raises(ConfigError, "only faults of the network"):
            await cluster.random_faults(0, kinds=["crash"], among=bank)
        with raises(AttributeError, "crahs"):
            bank.crahs()
        assert await cluster.random_faults(0, among=bank) == []
    steps = plan_faults(["n1", "BANK"], 1_000, kinds=FAULT_KINDS, at_most=2, seed=0, proxies=["BANK"])
    assert {step.fault for step in steps if "BANK" in step.nodes} == {"partition", "loss"}
    assert {step.fault for step in steps if "n1" in step.nodes} == {*FAULT_KINDS}


@pytest.mark.parametrize("faults", [True, False])
def test_processes_skip_for_the_names_of_a_simulation_and_for_no_other(faults):
    async def simulated_names():
        async with open_sim_cluster() as cluster:
            [node] = await cluster.start(1)
            return dir(cluster), dir(node)

    async def main(names):
        async with open_real_cluster(faults=faults) as cluster:
            for real, known in zip([cluster, RealNode(cluster, "n1", None)], names, strict=True):
                for name in known:
                    with suppress(pytest.skip.Exception):
                        assert name.startswith("_") or hasattr(type(real), name) or hasattr(real, name), name
                with pytest.raises(BaseException, match="partiton") as raised:
                    real.partiton()
                assert raised.type is AttributeError

    trio.run(main, run_simulation(simulated_names, seed=0))
