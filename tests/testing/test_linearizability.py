"""The check of histories gives the verdict of a search through all orders, and random faults leave a whole cluster."""

from __future__ import annotations

import html
import itertools
import math
import random
import re
from datetime import timedelta

import pydantic
import pytest
import trio

from swimring import ConfigError, Request, Service
from swimring.errors import CallError
from swimring.recipes import Sets
from swimring.testing import (
    FAULT_KINDS,
    MORE_FAULT_KINDS,
    UNKNOWN,
    CounterModel,
    FaultStep,
    KeyValueModel,
    Model,
    NotDecided,
    NotLinearizable,
    Operation,
    QueueModel,
    RecordedCall,
    RegisterModel,
    SetModel,
    check_linearizable,
    open_sim_cluster,
    operation,
    record_operations,
    run_simulation,
)
from swimring.testing.clusters.fault_plans import plan_faults
from swimring.testing.failures.picture import draw
from swimring.testing.histories import linearizability
from swimring.testing.pytest_plugin.failure_reports import failure_report
from tests.support.simulation.quick_profile import QUICK

pytestmark = pytest.mark.slow

OPERATIONS = {
    RegisterModel: [("read", ()), ("write", (1,)), ("write", (2,)), ("swap", (1, 2))],
    CounterModel: [("read", ()), ("add", (1,)), ("add", (2,))],
    SetModel: [("add", (1,)), ("remove", (1,)), ("add", (2,)), ("contains", (1,)), ("size", ())],
    QueueModel: [("put", (1,)), ("put", (2,)), ("take", ())],
    KeyValueModel: [("get", ()), ("put", (1,)), ("append", (1,)), ("delete", ())],
}


def call(name, *arguments, result=None, began, ended=math.inf):
    return RecordedCall(operation=Operation(name, "k", arguments), result=result, began=began, ended=ended)


def fits(order, model):
    state = model.initial
    for at, one in enumerate(order):
        state = model.step(state, one.operation, UNKNOWN if one.ended == math.inf else one.result)
        if state is None or any(later.ended < one.began for later in order[at:]):
            return False
    return True


def has_an_order(calls, model):
    known, unknown = ([one for one in calls if (one.ended < math.inf) is is_known] for is_known in (True, False))
    subsets = (some for size in range(len(unknown) + 1) for some in itertools.combinations(unknown, size))
    return any(fits(order, model) for some in subsets for order in itertools.permutations([*known, *some]))


@pytest.mark.parametrize("unknown", [0.3, 0.6])
@pytest.mark.parametrize("model", OPERATIONS)
def test_the_verdict_is_that_of_trying_all_orders(monkeypatch, model, unknown):
    monkeypatch.setattr(linearizability, "_BATCH", 1)  # so that both searches take part in these short histories
    rng, verdicts = random.Random(0), []
    for _ in range(300):
        moments, calls = rng.sample(range(10), 10), []
        for at in range(5):
            (name, arguments), (began, ended) = rng.choice(OPERATIONS[model]), sorted(moments[2 * at : 2 * at + 2])
            ended = math.inf if at and rng.random() < unknown else ended
            calls.append(call(name, *arguments, result=rng.choice([None, 0, 1, 2]), began=began, ended=ended))
        verdicts.append(has_an_order(calls, model()))
        if verdicts[-1]:
            check_linearizable(calls, model)
        else:
            with pytest.raises(NotLinearizable):
                check_linearizable(calls, model)
    assert 20 < sum(verdicts) < 280


@pytest.mark.parametrize(
    ("model", "steps", "right", "wrong"),
    [
        (RegisterModel, [("write", 1), ("swap", 1, 2)], True, False),
        (CounterModel, [("add", 1), ("add", 2)], 3, 2),
        (SetModel, [("add", 1), ("add", 2), ("remove", 1), ("members",)], [2], [1, 2]),
        (QueueModel, [("put", 1), ("put", 2), ("take",)], 1, 2),
        (KeyValueModel, [("put", "a"), ("delete",), ("append", "b"), ("append", "c"), ("get",)], "bc", "abc"),
    ],
)
def test_each_model_knows_the_last_result(model, steps, right, wrong):
    calls = [call(*step, began=2 * at, ended=2 * at + 1) for at, step in enumerate(steps)]
    calls[-1].result = right
    check_linearizable(calls, model)
    calls[-1].result = wrong
    with pytest.raises(NotLinearizable, match=rf"cannot go on with\n.*{steps[-1][0]}\('k'"):
        check_linearizable(calls, model)


def test_many_equal_calls_with_unknown_outcomes_are_decided():
    unknown = [call("add", 1, began=0) for _ in range(100)]
    check_linearizable([*unknown, call("read", result=60, began=1, ended=2)], CounterModel, steps=20_000)
    with pytest.raises(NotLinearizable):
        check_linearizable([*unknown, call("read", result=101, began=1, ended=2)], CounterModel, steps=20_000)


@pytest.mark.parametrize("apart", [0, 1], ids=["in one outage", "between the others"])
@pytest.mark.parametrize(("model", "write", "read"), [(RegisterModel, "write", "read"), (KeyValueModel, "put", "get")])
def test_a_stale_read_is_found_after_many_writes_that_timed_out(model, write, read, apart):
    calls = [call(write, 1_000 + number, began=apart * number) for number in range(40)]
    for at in range(0, 40, 4):
        calls += call(write, at, began=at, ended=at + 1), call(read, result=at, began=at + 2, ended=at + 3)
    check_linearizable([*calls, call(read, result=1_007, began=50, ended=51)], model, steps=60_000)
    with pytest.raises(NotLinearizable):
        check_linearizable([*calls, call(read, result=0, began=50, ended=51)], model, steps=60_000)


def test_a_long_sound_history_with_many_writes_that_timed_out_is_decided():
    """Only the last of the unknown writes is read. Each pair of later writes ends in the wrong order: a dead end."""
    calls = [call("write", -number, began=0) for number in range(1, 101)]
    calls.append(call("read", result=-100, began=1, ended=2))
    for at in range(10, 500, 10):
        calls += call("write", at, began=at, ended=at + 1), call("write", at + 1, began=at, ended=at + 2)
        calls.append(call("read", result=at, began=at + 3, ended=at + 4))
    check_linearizable(calls, RegisterModel, steps=10_000)


@pytest.mark.swimring_allow_gaps
def test_no_verdict_is_a_failure():
    with pytest.raises(NotDecided, match="nothing to check"):
        check_linearizable([call("read", began=0)], RegisterModel)
    hard = [call("append", str(number), began=0, ended=1) for number in range(12)]
    with pytest.raises(NotDecided, match="gave up for 'k'"):
        check_linearizable([*hard, call("get", result="x", began=2, ended=3)], KeyValueModel, steps=5_000)
    with pytest.raises(ConfigError, match=r"get\(\), put\(value\)"):
        check_linearizable([call("fetch", began=0, ended=1)], KeyValueModel)


class Job(pydantic.BaseModel):
    number: int


@pytest.mark.parametrize("make", [lambda number: Job(number=number), lambda number: {"numbers": [number]}])
@pytest.mark.parametrize(
    ("model", "write", "read", "right"),
    [(KeyValueModel, "put", "get", 2), (RegisterModel, "write", "read", 2), (QueueModel, "put", "take", 1)],
)
def test_values_need_no_hash(model, write, read, right, make):
    writes = [call(write, make(1), began=0, ended=1), call(write, make(2), began=2, ended=3)]
    check_linearizable([*writes, call(read, result=make(right), began=4, ended=5)], model)
    with pytest.raises(NotLinearizable):
        check_linearizable([*writes, call(read, result=make(3 - right), began=4, ended=5)], model)


@pytest.mark.parametrize(
    ("initial", "step", "error", "text"),
    [
        (0, lambda state, result: state == result, ConfigError, "Mine.step: found False; the next state"),
        (0, lambda state, result: (state == result, state), ConfigError, r"Mine.step: found \(False, 0\)"),
        (0, lambda state, _: {"k": state}, ConfigError, "Mine.step: .* a hash"),
        ({}, lambda state, _: state, ConfigError, "Mine.initial: .* a hash"),
        (None, lambda state, _: state, ConfigError, "Mine.initial: .* not None"),
        (lambda _: 0, lambda state, _: state, ConfigError, "Mine.initial: .* an attribute"),
        (0, lambda state, _: 1 / state, ZeroDivisionError, r"at read\('k'\) with the result 9, in the state 0"),
        (True, lambda state, result: False if result == 9 else None, NotLinearizable, "Mine has the state False"),
    ],
)
def test_a_mistake_in_a_model_is_named(initial, step, error, text):
    model = type("Mine", (Model,), {"initial": initial, "step": lambda _, state, __, result: step(state, result)})
    calls = [call("read", result=9, began=0, ended=1), call("read", result=8, began=2, ended=3)]
    with pytest.raises(error, match=text):
        check_linearizable(calls, model)
    with pytest.raises(ConfigError, match="a subclass of"):
        check_linearizable(calls, step)


async def test_mistakes_with_faults_and_loads_are_named(cluster):
    with pytest.raises(ConfigError, match=r"nodes of random_faults: .* cluster\.start"):
        await cluster.random_faults(1)
    await cluster.start(1, profile=QUICK)
    for wrong, text in (({"among": ["n1"]}, "not a name"), ({"kinds": []}, "kinds of"), ({"at_most": 0}, "at_most of")):
        with pytest.raises(ConfigError, match=text):
            await cluster.random_faults(1, **wrong)

    async def action(node, number):
        with operation("read", "k") as read:
            read.result = await node.cal() if number % 2 else 0

    async with cluster.load(action, rate=20) as load:
        await trio.sleep(2)
    assert load.failed_unexplained  # the mistake is intended
    with pytest.raises(NotDecided, match="has a mistake: AttributeError"):
        load.check_linearizable(CounterModel)


def test_the_picture_has_the_calls_of_programs_and_the_report_only_the_faults_of_the_test():
    async def client():
        with operation("read", "<b>") as read:
            read.result = 7
        with operation("add", "k", 1):
            await trio.sleep_forever()

    async def main():
        async with open_sim_cluster() as cluster:
            with record_operations():
                await cluster.run("idle", trio.sleep_forever)
                ann = await cluster.run("ann", client)
            await trio.sleep(1)
            ann.crash()
            await trio.sleep(1)
        return cluster

    cluster = run_simulation(main, seed=0)
    page = draw(cluster, title="", error="", ended=2)
    [lane] = re.findall(r'y="(\d+)" height="16"><title>[^<]*ann runs', page)
    calls = re.findall(r'class="call (\w+)" x1="1.0*%" y1="(\d+)" x2="(\d+).*s: (.*)</title>', page)
    assert [(kind, int(y) - int(lane), end, html.unescape(text)) for kind, y, end, text in calls] == [
        ("ok", 8, "1", "read('<b>') returned 7"),
        ("unknown", 8, "49", "add('k', 1) has an unknown outcome"),
    ]
    assert "<b>" not in page
    assert failure_report(cluster, "", hash_seed_known=True).endswith("faults:\n     1.000 s  ann killed")


async def test_a_block_vanishes_only_if_its_first_call_was_not_executed(cluster):
    app = Service("app")

    @app.on("ping")
    async def ping(request: Request) -> None:
        pass

    one, two = await cluster.start(2, app)
    here, there = one.node.peer("n1"), one.node.peer("n2")

    async def block(name, *steps):
        with pytest.raises(CallError) as failure, operation(name, "k"):
            for step in steps:
                await step.call(ping) if step else await trio.sleep(1)
        assert not failure.value.maybe_executed

    await cluster.settled()
    two.crash()
    await trio.sleep(0.1)
    with record_operations() as calls:
        await block("unsent", there)
        await block("after a call", here, there)
        await block("after any other wait", None, there)
    assert [(call.operation.name, call.ended) for call in calls] == [
        ("after a call", math.inf),
        ("after any other wait", math.inf),
    ]


def test_a_plan_follows_from_the_seed_and_keeps_its_bounds():
    def plan(seed):
        return plan_faults(["n1", "n2", "n3"], 600, kinds=FAULT_KINDS, at_most=2, seed=seed)

    steps = plan(1)
    assert steps == plan(1) == eval(repr(steps)) != plan(2)
    assert {step.fault for step in steps} == set(FAULT_KINDS)
    assert {len(step.nodes) for step in steps} == {1, 2}
    assert all(one.at + one.seconds <= after.at + 1e-6 <= 600 for one, after in itertools.pairwise(steps))
    with pytest.raises(ConfigError, match="crash, freeze"):
        FaultStep(0, "meteor", (), 1)


def test_a_seed_has_the_plan_that_it_had_in_earlier_releases():
    assert plan_faults(["n1", "n2", "n3"], 20, kinds=FAULT_KINDS, at_most=1, seed=(7, 1)) == [
        FaultStep(at=1.075, fault="partition", nodes=("n3",), seconds=12.828),
        FaultStep(at=15.762, fault="clock", nodes=("n1",), seconds=1.237, amount=5),
        FaultStep(at=18.888, fault="storage", nodes=("n3",), seconds=1.066),
    ]


def count_under(plan, *, durable):
    app = Service("counter")
    counters = app.own_keys(int, replicas=2, durable=durable)

    @app.on("add", once=True)
    async def add(request: Request) -> int:
        counters.of(request).state += 1
        return counters.of(request).state

    async def action(node, _number):
        with operation("add", "k", 1) as added:
            added.result = await node.call(add, "k")

    async def main():
        async with open_sim_cluster() as cluster:
            await cluster.start(3, app, profile=QUICK)
            async with cluster.load(action, rate=4) as load:
                await cluster.run_faults(plan)
                await trio.sleep(2)
            assert len(cluster.awake) == 3
        return load

    return run_simulation(main, seed=0)


def test_a_partition_shows_the_limit_of_keys_in_memory():
    with pytest.raises(NotLinearizable):
        count_under([FaultStep(1, "partition", ("n1",), 30)], durable=False).check_linearizable(CounterModel)


def test_every_fault_ends_and_durable_keys_stay_linearizable():
    plan = [FaultStep(0.5, fault, ("n2",), 2) for fault in (*FAULT_KINDS, *MORE_FAULT_KINDS) if fault != "join"]
    count_under(plan, durable=True).check_linearizable(CounterModel)


async def test_each_further_kind_does_what_its_name_says(cluster):
    one, two = await cluster.start(2, Sets("sets", int, replicas=1), profile=QUICK)
    for kind, stays in (("crash", True), ("drain", True), ("wipe", False), ("replace", False)):
        await two.node.store.write("note", b"kept")
        await cluster.random_fault(kinds=[(kind, 0, 0)], among=two)
        assert ("note" in two.disk.files) == stays
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.run_faults, [FaultStep(0, "weight", ("n1",), 5)])
        await trio.sleep(4)
        assert one.node.me.metadata.weight > 1
    assert one.node.me.metadata.weight == 1
    await cluster.random_fault(kinds=[("join", 0, 0)])
    assert [node.name for node in cluster.running if "sets" in node.node._wiring.offered_services] == ["n1", "n2", "n3"]
    assert [len(plan.steps) for plan in cluster.plans] == [1] * 5, "a reduction can leave each of them out"


async def test_random_faults_stay_among_the_chosen_nodes_and_within_the_seconds_of_a_kind(cluster):
    _, *others = await cluster.start(3, profile=QUICK)
    steps = await cluster.random_faults(30, kinds=[("clock", 1, timedelta(seconds=1.5))], among=others)
    assert {step.nodes for step in steps} == {("n2",), ("n3",)}
    assert all(1 <= step.seconds <= 1.5 for step in steps[:-1])
    for wrong in (("clock", 2, 1), ("clock", 1), ("clock", -1, 1), (), 7):
        with pytest.raises(ConfigError, match="fault"):
            await cluster.random_faults(1, kinds=[wrong])


async def test_programs_without_a_node_get_random_faults_and_a_history(cluster):
    lives = []

    async def forgetful():
        lives.append(trio.current_time())
        for count in itertools.count(1):
            with operation("add", "k", 1) as added:
                added.result = count
            await trio.sleep(1)

    with record_operations() as history:
        program = await cluster.run("program", forgetful)
        await cluster.random_faults(20, kinds=["pause", "partition"])
        check_linearizable(history, CounterModel)
        steps = await cluster.random_faults(200)
    assert {step.fault for step in steps} == set(FAULT_KINDS) - {"drain", "disk", "storage"}
    assert len(lives) == 1 + sum(step.fault in ("crash", "freeze") for step in steps)
    assert program.running
    with pytest.raises(NotLinearizable):
        check_linearizable(history, CounterModel)
    with pytest.raises(ConfigError, match="record_operations"), operation("read", "k"):
        pass


@pytest.mark.costly
def test_durable_sets_are_linearizable_under_random_faults(seed):
    sets = Sets("sets", int, durable=True)

    async def action(node, number):
        name, key, member = ("add", "contains", "remove")[number % 3], f"k{number % 2}", number % 5
        with operation(name, key, member) as done:
            done.result = await getattr(sets, name)(node, key, member)

    async def main():
        async with open_sim_cluster() as cluster:
            await cluster.start(3, sets, profile=QUICK)
            async with cluster.load(action, rate=8) as load:
                await cluster.random_faults(30, kinds=(*FAULT_KINDS, "power cut"))
        load.check_linearizable(SetModel)

    run_simulation(main, seed=seed)
