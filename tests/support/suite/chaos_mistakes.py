"""Each fault and each check of `cluster`, used rightly and wrongly. `test_gaps.py` runs a copy of this file.

The id of a test ends in what its run has to show: a part of its line in the summary, or `QUIET`.
"""

from contextlib import suppress

import pytest
import trio

from swimring import CallError, Request, Service
from swimring.testing import (
    CounterModel,
    DiskTrouble,
    DiskVerdict,
    FaultStep,
    KeyValueModel,
    Verdict,
    acknowledged_survive,
    check_linearizable,
    operation,
    record_operations,
    views_converge,
)

QUIET = "quiet"

app = Service("bank")
accounts = app.own_keys(int, durable=True)


@app.on("add", once=True)
async def add(request: Request) -> int:
    accounts.of(request).state += 1
    return accounts.of(request).state


async def add_one(node, number):
    return await node.call(add, "a")


async def is_kept(node, number, answer):
    return True


async def is_never_kept(node, number, answer):
    return False


async def hang(node, number):
    await trio.sleep_forever()


class Lossy:
    def judge(self, packet):
        return Verdict(loss=0.1)


@pytest.fixture
async def nodes(cluster):
    started = await cluster.start(2, app)
    await cluster.settled()
    return started


async def traffic(nodes):
    """Use a connection, and let the nodes probe each other."""
    for caller in nodes:
        with trio.move_on_after(0.2), suppress(CallError):
            await add_one(caller.node, 0)
    await trio.sleep(1.1)


# ------------------------------------------------------------------------------------------------ faults with a block

OF_NETWORK = {
    "partition": lambda cluster, one, other: cluster.partition(one, other),
    "isolate": lambda cluster, one, other: cluster.isolate(other),
    "one_way": lambda cluster, one, other: cluster.one_way(one, other),
    "break_link": lambda cluster, one, other: cluster.break_link(one, other),
    "flapping": lambda cluster, one, other: cluster.flapping(one, other, interval=1),
    "loss": lambda cluster, one, other: cluster.loss(0.1, other),
    "duplication": lambda cluster, one, other: cluster.duplication(0.1, other),
    "reordering": lambda cluster, one, other: cluster.reordering(0.1, other),
    "corruption": lambda cluster, one, other: cluster.corruption(0.1, other),
    "latency": lambda cluster, one, other: cluster.latency(0.01, 0.02, other),
    "bandwidth": lambda cluster, one, other: cluster.bandwidth(50_000, other),
    "refuse": lambda cluster, one, other: cluster.refuse(other),
    "half_open": lambda cluster, one, other: cluster.half_open(one, other),
    "inject": lambda cluster, one, other: cluster.inject(Lossy()),
}
NEED_TIME = {
    "clock_drift": lambda cluster, one, other: cluster.clock_drift(0.001, other),
    "full_disk": lambda cluster, one, other: cluster.full_disk(other),
    "failing_disk": lambda cluster, one, other: cluster.failing_disk(0.1, other),
    "slow_disk": lambda cluster, one, other: cluster.slow_disk(0.1, 0.2, other),
    "storage_away": lambda cluster, one, other: cluster.storage_away(other),
    "slow_storage": lambda cluster, one, other: cluster.slow_storage(nodes=other),
    "failing_storage": lambda cluster, one, other: cluster.failing_storage(0.1, other),
    "slow": lambda cluster, one, other: one.slow(0.001),
}
ACT_AT_ONCE = {
    "clock_skew": lambda cluster, one, other: cluster.clock_skew(5, other),
    "torn_writes": lambda cluster, one, other: cluster.torn_writes(other),
    "forgetful_disk": lambda cluster, one, other: cluster.forgetful_disk(other),
    "inject_disk": lambda cluster, one, other: cluster.inject_disk(DiskTrouble(DiskVerdict(torn=True))),
}
BLOCKS = OF_NETWORK | NEED_TIME | ACT_AT_ONCE
TAKE_NO_NODES = ("inject", "inject_disk", "slow")


def cases(names, line):
    return [pytest.param(name, id=f"{name}: {line}") for name in names]


@pytest.mark.parametrize("name", cases(BLOCKS, QUIET))
async def test_block(cluster, nodes, name):
    if name == "half_open":
        await traffic(nodes)
    async with BLOCKS[name](cluster, *nodes):
        await traffic(nodes)
        if name == "refuse":
            await cluster.start(1)


@pytest.mark.parametrize("name", cases(BLOCKS, "never began"))
async def test_statement(cluster, nodes, name):
    BLOCKS[name](cluster, *nodes)


@pytest.mark.parametrize(
    "name",
    [
        *cases(sorted(OF_NETWORK.keys() - {"flapping"}), "no packet"),
        *cases(NEED_TIME, "no time"),
        *cases(ACT_AT_ONCE, QUIET),
    ],
)
async def test_block_without_await(cluster, nodes, name):
    with BLOCKS[name](cluster, *nodes):
        pass


@pytest.mark.parametrize("name", cases([name for name in BLOCKS if name not in TAKE_NO_NODES], "its nodes"))
async def test_block_without_nodes(cluster, nodes, name):
    async with BLOCKS[name](cluster, nodes[0], nodes[2:]):
        await traffic(nodes)


# ------------------------------------------------------------------------------------------------------------ the rest

PROGRAMS = {}
"""By the id of its test, each further program."""
COVERED = {*BLOCKS}
"""The members of clusters and of their nodes that have a case."""


def program(line, *members):
    def register(function):
        name = f"{function.__name__}: {line}"
        PROGRAMS[name] = pytest.param(function, id=name)
        COVERED.update(members)
        return function

    return register


@program("no packet")
async def misspelt_host(cluster, nodes):
    with cluster.network.isolate("node1"):
        await traffic(nodes)


@program("no packet")
async def refusal_without_a_dial(cluster, nodes):
    with cluster.refuse(nodes):
        await traffic(nodes)


@program("never began")
async def second_fault_of_a_line(cluster, nodes):
    loss, _ = cluster.loss(0.1), cluster.partition(*nodes)
    with loss:
        await traffic(nodes)


@program(QUIET)
async def loop_with_one_effect(cluster, nodes):
    for seconds in 0, 2, 0:
        with cluster.partition(*nodes):
            await trio.sleep(seconds)


@program(QUIET, "crash", "freeze", "restart", "drain")
async def ends_of_a_node(cluster, nodes):
    for end in nodes[0].crash, nodes[0].freeze:
        end()
        assert not nodes[0].running
        await nodes[0].restart()
    await nodes[0].drain()
    assert not nodes[0].running


@program(QUIET, "power_cut")
async def power_cut(cluster, nodes):
    before = nodes[0].node
    await cluster.power_cut()
    assert nodes[0].node is not before


@program(QUIET, "pause", "resume")
async def pause(cluster, nodes):
    nodes[0].pause()
    await trio.sleep(0.1)
    nodes[0].resume()


@program("no time")
async def pause_without_await(cluster, nodes):
    nodes[0].pause()
    nodes[0].resume()


@program(QUIET, "random_faults", "random_fault", "run_faults")
async def short_plans(cluster, nodes):
    kinds = [("partition", 0.001, 0.002), ("flapping", 0.001, 0.002)]
    assert await cluster.random_faults(0.01, kinds=kinds)
    await cluster.random_fault(kinds=kinds)
    await cluster.run_faults([FaultStep(0, "loss", ("n1",), 0.001)])
    assert len(cluster.history.faults) >= 3


@program("without steps")
async def empty_plan(cluster, nodes):
    await cluster.run_faults([])


@program(QUIET, "check", "stop_checks")
async def rule_that_is_stopped_before_it_breaks(cluster, nodes):
    wrong = []
    cluster.check(lambda cluster: wrong)
    cluster.stop_checks()
    wrong.append("too late")


@program("above the limit")
async def rule_that_breaks_before_the_end(cluster, nodes):
    answers = []
    cluster.check(lambda cluster: ["above the limit"] if answers else [])
    answers.append(await add_one(nodes[0].node, 0))


@program("above the limit")
async def rule_that_breaks_before_its_stop(cluster, nodes):
    wrong = []
    cluster.check(lambda cluster: wrong)
    wrong.append("above the limit")
    cluster.stop_checks()


@program("has checked nothing", "check_once")
async def views_before_the_quiet(cluster, nodes):
    cluster.check_once([views_converge])


@program(QUIET)
async def views_after_the_quiet(cluster, nodes):
    cluster.check(views_converge(within=2))
    await trio.sleep(4)


@program("has checked nothing")
async def survival_before_the_quiet(cluster, nodes):
    async with cluster.load(add_one, rate=20) as load:
        cluster.check(acknowledged_survive(load, lambda record: False, quiet_for=30))
        await trio.sleep(0.5)


@program(QUIET, "settled", "nothing_left")
async def checks_that_always_look(cluster, nodes):
    await cluster.settled()
    await cluster.nothing_left(after=0)


@program(QUIET, "load")
async def load_with_a_check(cluster, nodes):
    async with cluster.load(add_one, rate=20, check=is_kept) as load:
        await trio.sleep(0.5)
        so_far = load.lost
    assert so_far == load.lost == 0


@program(QUIET)
async def load_with_a_late_check(cluster, nodes):
    async with cluster.load(add_one, rate=20) as load:
        await trio.sleep(0.5)
    await load.find_losses(is_never_kept)
    assert load.lost_numbers


@program(QUIET)
async def load_that_is_refused_as_expected(cluster, nodes):
    async with cluster.load(lambda node, _: node.call({"ns": "none", "cmd": "add"}), rate=20, patience=0.1) as load:
        await trio.sleep(0.5)
    assert load.acknowledged == 0


@program("never began")
async def load_without_with(cluster, nodes):
    cluster.load(add_one, rate=20)


@program("made no call")
async def load_without_await(cluster, nodes):
    async with cluster.load(add_one, rate=20, check=is_kept) as load:
        nodes[0].crash()
    assert load.lost == 0


@program("KeyError")
async def load_whose_action_raises(cluster, nodes):
    async with cluster.load(lambda node, _: node.call(add, {}["user"]), rate=20, check=is_kept) as load:
        await trio.sleep(0.5)
    assert load.lost == 0


@program("has returned")
async def load_whose_calls_all_hang(cluster, nodes):
    async with cluster.load(hang, rate=20, check=is_kept, patience=0.1) as load:
        await trio.sleep(0.5)
    assert load.lost == 0


@program("no loss can show")
async def losses_without_a_check(cluster, nodes):
    async with cluster.load(add_one, rate=20) as load:
        await trio.sleep(0.5)
    assert not load.lost_records()


@program("no loss can show")
async def losses_before_the_check(cluster, nodes):
    async with cluster.load(add_one, rate=20, check=is_kept) as load:
        await trio.sleep(0.5)
        assert load.lost == 0


@program("returns a call")
async def check_without_await(cluster, nodes):
    async def lacks_await(node, number, answer):
        call = is_never_kept(node, number, answer)
        call.close()  # or Python would warn, too
        return call

    async with cluster.load(add_one, rate=20, check=lacks_await) as load:
        await trio.sleep(0.5)
    assert load.lost == 0


@program("returns a tuple")
async def check_with_a_message(cluster, nodes):
    async def has_message(node, number, answer):
        return await is_never_kept(node, number, answer), f"call {number} is lost"

    async with cluster.load(add_one, rate=20, check=has_message) as load:
        await trio.sleep(0.5)
    assert load.lost == 0


@program("is never made")
async def action_without_await(cluster, nodes):
    async def lacks_await(node, number):
        call = add_one(node, number)
        call.close()  # or Python would warn, too
        return call

    async with cluster.load(lacks_await, rate=20) as load:
        await trio.sleep(0.5)
    assert load.failed == 0


@program("never looks")
async def losses_that_are_never_read(cluster, nodes):
    async with cluster.load(add_one, rate=20, check=is_never_kept):
        await trio.sleep(0.5)


@program("call.result")
async def history_without_results(cluster, nodes):
    with record_operations() as history, operation("add", "a", 5):
        await add_one(nodes[0].node, 0)
    check_linearizable(history, CounterModel)


@program(QUIET)
async def history_with_results(cluster, nodes):
    with record_operations() as history, operation("add", "a", 1) as call:
        call.result = await add_one(nodes[0].node, 0)
    check_linearizable(history, CounterModel)


@program(QUIET)
async def history_whose_read_finds_nothing(cluster, nodes):
    with record_operations() as history:
        for name, arguments in ("put", [1]), ("delete", []), ("get", []):
            with operation(name, "a", *arguments) as call:
                call.result = None
    check_linearizable(history, KeyValueModel)


@pytest.mark.parametrize("run", PROGRAMS.values())
async def test_program(cluster, nodes, run):
    await run(cluster, nodes)


@pytest.mark.parametrize("name", cases(["storage_away"], "durable=True"))
async def test_storage_without_durable_keys(cluster, name):
    await cluster.start(1, Service("plain"))
    with cluster.storage_away():
        await trio.sleep(1)


@pytest.mark.swimring(rules=[lambda cluster: ["always broken"]])
class TestMarks:
    @pytest.mark.parametrize("name", cases(["rules"], "outer mark"))
    @pytest.mark.swimring(time_limit=300)
    async def test_hidden_rules(self, cluster, name):
        await trio.sleep(2)


@pytest.fixture
def wrong(cluster):
    found = []
    cluster.check(lambda cluster: found)
    yield found
    found.append("the teardown has reset what the rule reads")


@pytest.mark.parametrize("name", cases(["teardown"], QUIET))
async def test_rule_that_a_teardown_breaks(wrong, name):
    await trio.sleep(0.1)


@pytest.mark.swimring_allow_gaps
@pytest.mark.parametrize("name", cases(["mark"], QUIET))
async def test_that_means_it(cluster, nodes, name):
    cluster.partition(*nodes)
