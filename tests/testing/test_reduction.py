"""Planted bugs are reduced and drawn, in projects of users."""

from __future__ import annotations

import re
from html.parser import HTMLParser
from pathlib import Path

import pytest

from swimring.testing.clusters.fault_plans import FaultStep, Plan, Scenario
from swimring.testing.failures.reduction import Reduction
from swimring.testing.pytest_plugin import failed_runs
from tests.support.suite.hanging import HANGS
from tests.support.suite.pytest_process import ENVIRONMENT
from tests.support.suite.reduction_reports import Report
from tests.support.suite.tiers import all_but_first

pytestmark = pytest.mark.slow

pytest_plugins = ["pytester"]

HEAD = """
import pytest, trio
from swimring import Request, Service
from swimring.testing import CounterModel, FaultStep, operation

app = Service("app")
"""

LOST_WRITE = """
@app.on("put")
async def put(request: Request) -> str:
    await request.node.store.append(str(request.key), b"x")  # acknowledged without a sync
    return request.node.name

async def test_it(cluster):
    nodes = {one.name: one for one in await cluster.start(2, app)}

    async def write(node, number):
        return await node.call(put, f"k{number}")

    async def is_kept(node, number, name):
        return await nodes[name].node.store.read(f"k{number}") == b"x"

    async with cluster.load(write, rate=1, check=is_kept) as load:
        await cluster.random_faults(12, kinds=["freeze", "clock", "pause"])
    assert not load.lost
"""

LOST_COUNT = """
@app.on("add")
async def add(request: Request) -> int:
    counts[request.node] = counts.get(request.node, 0) + 1  # in the memory of one process
    return counts[request.node]

counts = {}

async def count(node, number):
    with operation("add", "k", 1) as added:
        added.result = await node.call(add, "k")

async def test_it(cluster):
    await cluster.start(2, app)
    await cluster.settled()
    async with cluster.load(count, rate=1) as load:
        await cluster.random_faults(20, kinds=["crash", "clock", "disk"])
    load.check_linearizable(CounterModel)
"""

WALL_CLOCK = """
async def test_it(cluster):
    await cluster.start(2, app)
    ends = {one.name: one.node.host.wall_ms() + 600_000 for one in cluster.nodes}  # a lease by the wall clock

    def leases_last(cluster):
        return [f"<img src=x> {one.name}" for one in cluster.awake if one.node.host.wall_ms() > ends[one.name]]

    await cluster.run("other.example", trio.sleep_forever)
    cluster.check(leases_last)
    await cluster.random_faults(25, kinds=["clock", "loss", "disk"])
"""

RACE = """
async def test_it(cluster):
    await cluster.start(3, app)
    doors = set()

    async def unlock():
        for second in range(20):
            await trio.sleep(1)
            doors.add(second)

    async def enter():
        for second in range(20):
            await trio.sleep(1)
            print("a line without an end", end="")
            assert second in doors or second < 12

    async with trio.open_nursery() as nursery:
        nursery.start_soon(unlock)
        nursery.start_soon(enter)
"""

WAITS_FOR_NODES = """
async def test_it(cluster):
    await cluster.start(3, app)
    while len(cluster.running) < 2:
        await trio.sleep(1)
    assert not cluster.running
"""


@pytest.fixture
def run(pytester, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", ENVIRONMENT["PYTHONPATH"])
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # the processes start sooner
    monkeypatch.setattr(failed_runs, "_BUDGET", HANGS)  # a busy machine must not cut a reduction short

    def run(source, *arguments, seed=("--swimring-seed=1",)):
        pytester.makepyfile(test_it=HEAD + source)
        return str(
            pytester.runpytest_inprocess(
                "-pswimring.testing.plugin", "test_it.py", *seed, "--swimring-processes=1", *arguments
            ).stdout
        )

    return run


class Page(HTMLParser):
    def __init__(self, path):
        super().__init__()
        self.tags, self.texts = set(), []
        self.feed(Path(path).read_text(encoding="utf-8"))

    def handle_starttag(self, tag, attrs):
        self.tags |= {tag, *dict(attrs)}

    def handle_data(self, data):
        self.texts.append(data)


@pytest.mark.parametrize(
    ("source", "fault", "options"),
    all_but_first(
        pytest.mark.release,
        [
            (LOST_WRITE, "freeze", ("--swimring-seed=4",)),
            (LOST_COUNT, "crash", ("--swimring-seeds=2", "--swimring-processes=1")),
        ],
    ),
    ids=["lost write", "lost count in a sweep"],
)
def test_a_planted_bug_is_reduced_to_lines_that_fail_in_the_same_way(run, source, fault, options):
    out = run(source, *options)
    steps, before, calls = map(int, re.search(r"with (\d+) of (\d+) faults.* and (\d+) of \d+ calls", out).groups())
    assert steps == 1 < before
    assert calls <= 3
    assert f" s: {fault} of n" in out
    page = Page(re.search(r"picture of the reduced run: (.+)", out)[1])
    assert any(re.search(r"n\d calls n\d: app ", text) for text in page.texts)

    report = Report.read(out)
    assert any(re.search(r"add\('k', 1\) does not fit|^lost$", text) for text in page.texts)
    assert "swimring_order" not in report.text  # only swimring's own tasks could be blamed
    again = run(report.paste(source), seed=())
    assert report.is_repeated_by(again)
    assert "fails in the same way" not in again


def test_a_race_is_reduced_to_its_one_iteration_and_the_pasted_mark_repeats_it_under_any_seed(run):
    report = Report.read(run(RACE, f"--swimring-shrink-for={HANGS}", "--swimring-processes=2", "--capture=no"))
    assert report.left == "1 of 3 nodes and 1 of the iterations at which tasks are shuffled"
    assert re.search(r"at 1\d\.\d+ s: .*enter, .*then unlock", report.text)
    assert report.is_repeated_by(run(report.paste(RACE), "--swimring-seed=99"))
    assert "1 passed" in run(RACE.replace("async def test_", "@pytest.mark.swimring_order({})\nasync def test_"))


def test_a_smaller_run_that_never_ends_is_given_up(run):
    out = run(WAITS_FOR_NODES, f"--swimring-shrink-for={HANGS}")
    assert Report.read(out).left == "2 of 3 nodes"
    assert "it also fails if all tasks run in the order of their creation" in out


def test_a_broken_rule_is_reduced_and_its_text_stays_text_in_the_picture(run):
    out = run(WALL_CLOCK)
    assert re.search(r"with 1 of \d+ faults and 1 of 2 nodes:\n +after [01]\.\d+ s: clock of n1 for ", out)
    assert "amount=3600)" in out
    page = Page(re.search(r"picture: (.+\.pytest_cache.+)", out)[1])
    assert {"n1", "n2", "other.example"} <= set(page.texts)
    assert any("<img src=x>" in text for text in page.texts)
    assert not page.tags & {"img", "src", "href"}


def test_options_leave_the_reduction_out_and_name_the_picture_without_changing_the_run(run, pytester):
    plain = run(LOST_COUNT, "--swimring-no-shrink")
    drawn = run(LOST_COUNT, "--swimring-shrink-for=0", "--swimring-picture=out/run.html")
    assert "1 failed" in plain
    assert "fails in the same way" not in plain + drawn
    assert re.search(r"<Trace of .*", plain)[0] == re.search(r"<Trace of .*", drawn)[0]
    assert "n1" in Page(pytester.path / "out" / "run.html").texts


def test_a_reduction_ends_with_its_budget(run):
    assert "the reduction stopped after 0.01 s" in run(WALL_CLOCK, "--swimring-shrink-for=0.01")


def test_a_reduction_is_announced_before_it_begins(run, monkeypatch, capsys):
    monkeypatch.setattr(failed_runs, "open_workers", lambda *_, **__: pytest.exit("the reduction begins"))
    run(WALL_CLOCK, "--swimring-shrink-for=7", "--swimring-no-shrink")
    assert "reducing" not in capsys.readouterr().err
    assert "the reduction begins" in run(WALL_CLOCK, "--swimring-shrink-for=7")
    assert "seed 1 fails; reducing it for up to 7 s" in capsys.readouterr().err


def test_a_worker_that_ends_leaves_the_failure_and_its_last_output(run):
    source = WAITS_FOR_NODES.replace("await trio.sleep(1)", "import os; os.write(1, b'two were needed'); os._exit(1)")
    out = run(source, f"--swimring-shrink-for={HANGS}", "--capture=no")
    assert "1 failed" in out
    assert "a process of the reduction has ended:" in out
    assert re.search(r"(?m)^two were needed", out)


def smallest(scenario, fails, *, at_once=1):
    def run(some):
        assert 1 <= len(some) <= at_once
        return [one if fails(one) else None for one in some]

    *_, last = Reduction(run, at_once=at_once).of_scenario(scenario)
    return last


STEPS = FaultStep(0, "loss", ("n1",), 1), FaultStep(1, "crash", ("n1",), 1)
TEN_CALLS = Scenario((Plan(STEPS, 2),), (tuple(range(10)),))


def test_a_failure_that_needed_faults_is_not_traded_for_one_of_too_few_calls():
    def too_few_answers(scenario):
        return len(scenario.calls[0]) - 5 * sum(step.fault == "crash" for step in scenario.plans[0].steps) < 8

    last = smallest(TEN_CALLS, too_few_answers)
    assert [step.fault for step in last.plans[0].steps] == ["crash"]
    assert len(last.calls[0]) == 8


def test_a_race_that_faults_only_made_more_likely_keeps_none_of_them():
    def two_calls_meet(scenario):
        calls = scenario.calls[0]
        return {3, 4} <= set(calls) and (bool(scenario.plans[0].steps) or len(calls) < 10)

    assert smallest(TEN_CALLS, two_calls_meet) == Scenario((Plan((), 1),), ((3, 4),))


@pytest.mark.parametrize("at_once", [1, 3])
def test_faults_follow_their_nodes_when_fewer_start(at_once):
    def last_shop_and_first_gateway_crash(scenario):
        shops, _ = scenario.nodes
        crashed = {name for step in scenario.plans[0].steps for name in step.nodes}
        return shops > 1 and {f"n{shops}", f"n{shops + 1}"} <= crashed

    step = FaultStep(30, "crash", ("n2", "n5", "n6"), 8)
    last = smallest(Scenario((Plan((step,), 60),), (), (5, 3)), last_shop_and_first_gateway_crash, at_once=at_once)
    assert last == Scenario((Plan((FaultStep(1, "crash", ("n2", "n3"), 0.1),), 3),), (), (2, 1))
