"""Steps of `random_faults` wait for a point of their node."""

from collections import Counter
from dataclasses import replace

import pytest
import trio

from swimring import Request, Service
from swimring.testing import FAULT_KINDS, FaultStep, open_sim_cluster, run_simulation, sweep_summary
from swimring.testing.clusters.fault_plans import Plan, Scenario, plan_faults
from swimring.testing.failures.reduction import Reduction

pytestmark = pytest.mark.slow


async def tick(_node=None):
    while True:
        for _ in range(10):
            await trio.sleep(0.02)
            await trio.sleep(0.02)
        await trio.sleep(0.001)


async def fall_silent():
    await trio.sleep(0.5)
    await trio.sleep_forever()


def hits(cluster):
    return [fault.text for fault in cluster.history.faults if " is at " in fault.text]


def test_drawn_steps_have_aims_which_their_text_and_a_reduction_keep_and_equality_ignores():
    steps = plan_faults(["n1"], 60, kinds=FAULT_KINDS, at_most=1, seed=1)
    assert all(step.aim for step in steps)
    assert [(one.aim, one.isolates) for one in eval(repr(steps))] == [(one.aim, one.isolates) for one in steps]
    assert steps == [replace(step, aim=0) for step in steps]
    reduction = Reduction(lambda scenarios: [one if one.plans[0].steps else None for one in scenarios])
    *_, last = reduction.of_scenario(Scenario((Plan(tuple(steps), 60),), ()))
    assert [step.aim for step in last.plans[0].steps] == [steps[0].aim]


async def test_a_rare_point_is_hit_as_often_as_a_frequent_one(cluster):
    await cluster.run("a", tick)
    await cluster.run_faults([FaultStep(number, "pause", ("a",), 0.01, aim=number) for number in range(1, 46)])
    counts = Counter(hits(cluster))
    assert (len(counts), counts.total()) == (3, 45)
    assert min(counts.values()) >= 8


@pytest.mark.parametrize(
    ("aim", "following", "lasting", "expected"),
    [(0, [], 20, (1, 3)), (7, [], 20, (3, 5)), (7, [], 4, (1.5, 3.5)), (7, [5], 20, (2, 4)), (7, [], 3, (2, 3))],
)
async def test_a_step_waits_in_vain_only_so_long_that_the_plan_keeps_its_length(
    cluster, aim, following, lasting, expected
):
    await cluster.run("a", fall_silent)
    steps = [FaultStep(1, "pause", ("a",), 2, aim=aim), *(FaultStep(at, "loss", ("a",), 1) for at in following)]
    await cluster.run_faults(steps, lasting=lasting)
    assert [(one.began, one.ended) for one in cluster.history.periods if one.kind == "pause"] == [expected]
    assert trio.current_time() == lasting


@pytest.mark.parametrize("durable", [True, False])
async def test_no_step_is_aimed_while_any_node_has_keys_in_memory(cluster, durable):
    app = Service("counter")
    app.own_keys(int, durable=durable)
    await cluster.start(1, beside=tick)
    await cluster.start(1, app)
    await cluster.run_faults([FaultStep(1, "pause", ("n1",), 0.1, aim=7)])
    assert bool(hits(cluster)) == durable


async def test_keys_that_a_node_opens_without_a_declaration_are_in_memory_too(cluster):
    [one] = await cluster.start(1, Service("jobs"), beside=tick)
    async with one.node.own("report", int) as own:
        await own.checkpoint(1)
    await cluster.run_faults([FaultStep(1, "pause", ("n1",), 0.1, aim=7)])
    assert not hits(cluster)


SEED = 1


async def count_rounds(*, once=False, steps=None, among=slice(None)):
    """Order rounds at one key under faults. Return how many have counted twice, and the steps that ran."""
    app = Service("poll")
    polls = app.own_keys(dict[str, int], durable=True)

    @app.on("round", once=once, idempotent=not once)
    async def order_round(request: Request, choice: str) -> int:
        votes = polls.of(request).state
        votes[choice] = votes.get(choice, 0) + 1
        return votes[choice]

    async with open_sim_cluster() as cluster:
        nodes = await cluster.start(3, app)
        await cluster.settled()
        owner = "n2"
        poll = next(key for key in map(str, range(100)) if cluster.owner_of(key).name == owner)
        answers = []

        async def order(node, number):
            answers.append(await node.call(order_round, poll, str(number)))

        async with cluster.load(order, rate=4):
            if steps is None:
                steps = await cluster.random_faults(4, kinds=[("crash", 3, 3)], among=nodes[among])
            else:
                await cluster.run_faults(steps, lasting=4)
        return answers.count(2), steps, owner


def swept(**options):
    with sweep_summary() as summary:
        return *run_simulation(lambda: count_rounds(**options), seed=SEED), summary


@pytest.mark.slow
def test_a_crash_moves_to_the_node_that_commits_and_the_returned_plan_repeats_the_run():
    doubled, steps, owner, summary = swept()
    drawn = plan_faults(["n1", "n2", "n3"], 4, kinds=[("crash", 3, 3)], at_most=1, seed=(SEED, 1))
    assert (steps[0].after_commit, steps[0].nodes) == (True, (owner,))
    assert drawn[0].nodes != (owner,)
    assert doubled == summary.repeats == 1
    assert "calls that were repeated after they had taken effect: 1" in summary.lines()
    assert swept(steps=eval(repr(steps)))[0] == 1


async def count_wrong_polls(*, once):
    """Run the guide's test with random faults on the tutorial's handler, and return how many polls are wrong."""
    app = Service("poll")
    polls = app.own_keys(dict[str, int], durable=True)

    @app.on("result", idempotent=True)
    async def result(request: Request) -> dict[str, int]:
        return polls.of(request).state

    @app.on("round", once=once, idempotent=not once)
    async def order_round(request: Request, choice: str, people: int) -> int:
        votes = polls.of(request).state
        votes[choice] = votes.get(choice, 0) + people
        return votes[choice]

    async def add(node, number):
        return await node.call(order_round, f"poll-{number}", "tea", 5)

    async def is_kept(node, number, _answer):
        return await node.call(result, f"poll-{number}") == {"tea": 5}

    async with open_sim_cluster() as cluster:
        await cluster.start(3, app)
        await cluster.settled()
        async with cluster.load(add, rate=2, check=is_kept) as load:
            await cluster.random_faults(10)
        return load.lost


@pytest.mark.slow
def test_a_sweep_of_the_tutorials_poll_with_idempotent_in_place_of_once_fails_within_ten_seeds():
    def fails(seed, *, once):
        return run_simulation(lambda: count_wrong_polls(once=once), seed=seed) > 0

    seed = next((seed for seed in range(10) if fails(seed, once=False)), None)
    assert seed is not None
    assert not fails(seed, once=True)


@pytest.mark.slow
def test_a_call_with_once_is_repeated_after_its_effect_too_and_counts_once():
    doubled, _, _, summary = swept(once=True)
    assert (doubled, summary.repeats) == (0, 1)


@pytest.mark.slow
def test_a_crash_stays_among_the_chosen_nodes_and_a_sweep_without_a_repetition_says_so():
    doubled, steps, owner, summary = swept(among=slice(2, 3))
    assert {step.nodes for step in steps} == {("n3",)} != {(owner,)}
    assert (doubled, summary.repeats) == (0, 0)
    assert "so a handler that counts twice would pass" in summary.lines()[1]


@pytest.mark.slow
def test_a_crash_whose_aim_picks_an_await_stays_there_and_does_not_wait_for_a_commit():
    app = Service("bank")
    app.own_keys(int, durable=True)
    app.task(tick)

    async def main():
        async with open_sim_cluster() as cluster:
            await cluster.start(1, app)
            await cluster.run_faults([FaultStep(1, "crash", ("n1",), 0.5, aim=1, after_commit=True)], lasting=4)
            return hits(cluster)

    assert len(run_simulation(main, seed=0)) == 1
