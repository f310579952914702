"""The pytest plugin in projects of users: pytest runs inside of pytest, and sweeps start processes."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from swimring.testing.pytest_plugin.pytest_workers import hash_seed
from tests.support.suite.pytest_process import ENVIRONMENT, PLUGIN
from tests.support.suite.tiers import all_but_first

pytestmark = pytest.mark.slow

pytest_plugins = ["pytester"]


SERVICE = """
import pytest, trio
from swimring.service import Request, Service

app = Service("app")


@app.on("where", idempotent=True)
async def where(request: Request) -> str:
    return request.node.name
"""


class Project:
    def __init__(self, pytester: pytest.Pytester) -> None:
        self._pytester = pytester
        self.place = pytester.path

    def run(self, source: str, *arguments: str) -> str:
        (self.place / "test_it.py").write_text(SERVICE + source)
        done = self._pytester.runpytest_inprocess("-p", "no:cacheprovider", *PLUGIN, "test_it.py", *arguments)
        return f"{done.stdout}{done.stderr}"


@pytest.fixture
def project(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Project:
    monkeypatch.setenv("PYTHONPATH", ENVIRONMENT["PYTHONPATH"])
    return Project(pytester)


FAULTS = """
async def test_calls(cluster, tmp_path):
    nodes = await cluster.start(3, app)
    await cluster.settled()
    with cluster.partition(nodes[0], nodes[1:]):
        await trio.sleep(20)
    nodes[1].crash()
    await cluster.settled()
    assert await nodes[0].node.call(where, "k") in ("n1", "n3")
    {}
"""


def test_a_test_that_takes_a_cluster_runs_in_virtual_time(project: Project) -> None:
    out = project.run(FAULTS.format("await trio.sleep(100)"))
    assert "1 passed" in out


def test_a_failure_shows_its_seed_the_command_that_replays_it_the_faults_and_the_nodes_side_by_side(
    project: Project,
) -> None:
    out = project.run(FAULTS.format("assert len(nodes) == 4"), "--swimring-seed", "12")
    assert "pytest 'test_it.py::test_calls' --swimring-seed 12" in out
    assert re.search(r"\d+\.\d{3} s  partition n1 \| n2 n3\n +\d+\.\d{3} s  end of: partition n1 \| n2 n3\n", out)
    assert re.search(r"\d+\.\d{3} s  n2 killed\n", out)
    assert re.search(r"\n +n1 +n2 +n3\n", out)
    assert re.search(r"\n +\d+\.\d{3} s  \. +n1 failed +\.\n", out)
    assert "E       assert 3 == 4" in out  # the test's own error, not a group of groups


BROKEN = """
from swimring.testing import views_converge

def at_most_four(cluster):
    for one in cluster.awake:
        seen = [member.name for member in one.node.members if member.status.name == "DEAD"]
        if len(cluster.running) == 4 and seen:
            yield f"{one.name} takes {' '.join(seen)} for dead"

async def test_breaks(cluster):
    nodes = await cluster.start(5, app)
    cluster.check(views_converge(within=60), at_most_four)
    with cluster.latency(0.01, 0.2), cluster.full_disk(nodes[2]):
        await trio.sleep(10)
        nodes[3].freeze()
        await trio.sleep(100)
"""


def test_a_broken_rule_is_reported_with_five_nodes_side_by_side_and_its_command_finds_it_again(
    project: Project,
) -> None:
    out = project.run(BROKEN, "--swimring-seed", "8")
    assert re.search(r"InvariantBroken: at_most_four does not hold at \d+\.\d{3} s: n\d takes n4 for dead", out)
    report = report_in(out)
    assert re.search(r"\n +\d+\.\d{3} s  disk full at n3\n +\d+\.\d{3} s  n4 machine lost\n", report)
    assert re.search(r"\d s  the rule at_most_four is broken\n", report)
    assert re.search(r"\n {14}n1 +n2 +n3 +n4 +n5\n", report)
    assert re.search(r"\n +\d+\.\d{3} s(  \S.*)?  n4 failed", report)
    assert max(map(len, report.splitlines())) <= 120
    command = re.search(r"^ +((?:PYTHONHASHSEED=\d+ )?pytest .+)$", report, re.MULTILINE)
    assert command is not None
    name, test, *options = [word for word in shlex.split(command[1]) if not word.startswith("PYTHON")]
    assert (name, test) == ("pytest", "test_it.py::test_breaks")
    again = project.run(BROKEN, *options)
    assert report_in(again) == report


def report_in(out: str) -> str:
    return re.split(r"-{5,} ?", out.partition("Captured simulated cluster call")[2])[1]


def test_a_failure_shows_its_cause(project: Project) -> None:
    output = project.run("""
async def test_it(cluster):
    raise RuntimeError("no order") from LookupError("no " + "stock")
""")
    assert "LookupError: no stock" in output
    assert "ExceptionGroup" not in output


def test_a_replay_sees_the_same(project: Project) -> None:
    source = FAULTS.format("print(cluster.network.trace.digest); assert False")

    def digest(seed: str) -> str:
        found = re.search(r"^[0-9a-f]{32}$", project.run(source, "--swimring-seed", seed), re.MULTILINE)
        assert found
        return found.group()

    assert digest("5") == digest("5") != digest("6")


SETS = """
async def test_in_the_order_of_a_set(cluster):
    nodes = await cluster.start(3, app)
    await cluster.settled()
    for key in {f"key {number}" for number in range(20)}:  # an order that follows the hash seed
        await nodes[0].node.call(where, key)
    print(f"\\ndigest {cluster.network.trace.digest}")
    assert False
"""


@pytest.mark.parametrize(
    "program",
    all_but_first(pytest.mark.release, [["-m", "pytest"], [str(Path(sys.executable).with_name("pytest"))]]),
    ids=["module", "script"],
)
def test_a_seed_alone_repeats_in_a_fresh_process_whatever_is_in_the_order_of_sets(
    project: Project, program: list[str]
) -> None:
    (project.place / "test_it.py").write_text(SERVICE + SETS)

    def run(*arguments: str, **environment: str) -> str:
        done = subprocess.run(
            [sys.executable, *program, "-p", "no:cacheprovider", *PLUGIN, *arguments],
            env={name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"} | environment,
            capture_output=True, text=True, check=False, cwd=project.place,
        )  # fmt: skip
        return done.stdout + done.stderr

    def digest(out: str) -> str:
        found = re.search(r"^digest ([0-9a-f]{32})$", out, re.MULTILINE)
        assert found, out
        return found[1]

    first = run("test_it.py", "--swimring-seed", "5")
    assert "1 failed" in first
    command = re.search(r"^ +((?:PYTHONHASHSEED=\d+ )?pytest .+)$", first, re.MULTILINE)
    assert command is not None
    typed = [word for word in shlex.split(command[1]) if not word.startswith("PYTHON")][1:]
    assert digest(first) == digest(run(*typed)) == digest(run("test_it.py", "--swimring-seed=5", "-s"))
    if "-m" in program:
        assert digest(first) != digest(run(*typed, PYTHONHASHSEED="12"))


def test_the_report_mentions_a_random_hash_seed(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "")  # as if it were not set
    assert "the hash seed of this run was random" in project.run(SETS)
    assert hash_seed(default="0") == {"PYTHONHASHSEED": "0"}
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    assert "the hash seed of this run was random" not in project.run(SETS)


def test_a_sweep_reports_the_lowest_seed_that_fails(project: Project) -> None:
    source = """
from swimring.testing import allow

@pytest.mark.parametrize("n", [1])
async def test_calls(cluster, tmp_path, swimring_seed, n):
    with allow("this is about tmp_path"):
        assert not list(tmp_path.iterdir())  # fixtures are made anew for every seed
        (tmp_path / "mine").touch()
    print(f"began {swimring_seed}")
    await cluster.start(n, app)
    await cluster.settled()
    assert swimring_seed not in (4, 5, 9)
"""
    out = project.run(source, "--swimring-seeds", "12", "--swimring-processes", "2", "--swimring-no-shrink")
    assert "PYTHONHASHSEED=0 pytest 'test_it.py::test_calls[1]' --swimring-seed 4" in out
    assert "1 failed" in out
    assert "began 4" in out
    assert "began 2" not in out  # what was printed under other seeds is not shown
    assert "1 passed" in project.run(source, "--swimring-seeds", "2", "--swimring-processes", "1")


def test_two_sweeps_of_the_same_seeds_have_the_same_traces(project: Project) -> None:
    source = """
async def test_calls(cluster):
    nodes = await cluster.start(2, app)
    await cluster.settled()
    for key in {f"key {number}" for number in range(10)}:
        await nodes[0].node.call(where, key)
"""

    def traces(*arguments: str) -> str:
        found = re.search(
            r"^swept test_it.py::test_calls: 4 seeds, traces ([0-9a-f]{32})$", project.run(source, *arguments), re.M
        )
        assert found
        return found[1]

    first = traces("--swimring-seeds", "4", "--swimring-processes", "2")
    assert first == traces("--swimring-seeds", "4", "--swimring-processes", "1")
    assert first != traces("--swimring-seeds", "4", "--swimring-seed", "1")


def test_a_sweep_shows_the_output_of_processes_without_a_result(project: Project) -> None:
    source = """
import os
async def test_dies(cluster):
    os._exit(3)
"""
    out = project.run(source, "--swimring-seeds", "2", "--swimring-processes", "1")
    assert "ended without a result" in out


def test_settings_of_the_cluster_come_from_a_mark(project: Project) -> None:
    source = """
from swimring.testing import Latency

@pytest.mark.swimring(name="mine", latency=Latency(low=0.1, high=0.1))
async def test_calls(cluster):
    assert cluster.name == "mine"
    nodes = await cluster.start(2, app)
    await cluster.settled()
    began = trio.current_time()
    await nodes[0].node.peer("n2").call(where)
    assert trio.current_time() - began >= 0.2
"""
    assert "1 passed" in project.run(source)


@pytest.mark.parametrize(
    "settings", [(), ("-o", "trio_mode=true"), ("-o", "anyio_mode=auto")], ids=["plain", "trio mode", "anyio mode"]
)
def test_it_works_beside_the_plugins_of_trio_and_of_anyio(project: Project, settings: tuple[str, ...]) -> None:
    source = """
async def test_calls(cluster):
    await cluster.start(2, app)
    await trio.sleep(100)
    await cluster.settled()

@pytest.mark.trio
async def test_of_pytest_trio(nursery):
    nursery.start_soon(trio.sleep, 0)

@pytest.mark.anyio
async def test_of_anyio(anyio_backend_name):
    assert anyio_backend_name in ("asyncio", "trio")
"""
    out = project.run(source, "-W", "ignore::pytest.PytestWarning", *settings)
    assert re.search(r" passed in ", out)  # how many depends on the mode: anyio runs some of them twice
    assert "failed" not in out
    assert "skipped" not in out


def test_a_plugin_that_runs_all_coroutine_tests_does_not_run_simulated_ones(project: Project) -> None:
    """As pytest-asyncio does in its auto mode."""
    (project.place / "conftest.py").write_text("""
import asyncio, inspect
import pytest

class Ours(pytest.Function):
    def runtest(self):
        asyncio.run(self.obj(**{name: self.funcargs[name] for name in self._fixtureinfo.argnames}))

@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector, name, obj):
    items = yield
    for item in items or ():
        if isinstance(item, pytest.Function) and inspect.iscoroutinefunction(item.obj):
            item.__class__ = Ours
    return items
""")
    source = """
async def test_calls(cluster):
    await cluster.start(1, app)
    await trio.sleep(10)

async def test_of_theirs(tmp_path):
    import asyncio
    await asyncio.sleep(0)
"""
    assert "2 passed" in project.run(source)


FIXTURES = """
@pytest.fixture
async def nodes(cluster):
    return await cluster.start(2, app)

@pytest.fixture
async def asker(nodes, cluster, tmp_path):
    await cluster.settled()
    yield nodes[0].node
    assert nodes[0].running  # the cluster lives until the fixtures are torn down
    print("torn down")

@pytest.fixture
def shop(cluster, asker):
    class Shop:
        async def sell(self):
            return await asker.call(where, "k")
    return Shop()

async def test_fixtures(shop, nodes):
    assert await shop.sell() in ("n1", "n2")

async def test_that_fails(asker):
    assert asker.name == "nobody"

@pytest.fixture
async def settings():
    await trio.sleep(3600)
    return "no cluster"

async def test_an_async_fixture_without_a_cluster(cluster, settings):
    assert (settings, trio.current_time()) == ("no cluster", 3600)

@pytest.fixture
async def alone(cluster):
    await cluster.start(1, app)

@pytest.mark.usefixtures("alone")
async def test_a_fixture_that_is_no_argument(cluster):
    assert len(cluster.running) == 1

class TestClass:
    @pytest.fixture(autouse=True)
    async def start(self, cluster):
        self.nodes = await cluster.start(1, app)

    async def test_a_fixture_of_a_class(self):
        assert self.nodes[0].running

@pytest.fixture
async def patient():
    with trio.move_on_after(5) as scope:
        yield
    assert scope.cancelled_caught

async def test_a_scope_of_a_fixture_cancels_the_test(cluster, patient):
    await trio.sleep(10)
    assert False, "not reached"
"""


def test_fixtures_of_a_simulated_test_run_inside_of_the_simulation(project: Project) -> None:
    out = project.run(FIXTURES)
    assert re.search(r"= 1 failed, 5 passed in ", out)
    assert "AssertionError: assert 'n1' == 'nobody'" in out
    assert "torn down" in out  # although the test has failed


def test_a_project_can_extend_the_fixture(project: Project) -> None:
    source = """
@pytest.fixture
async def cluster(cluster):
    await cluster.start(2, app)
    return cluster

async def test_calls(cluster):
    assert await cluster.running[0].node.call(where, "k") in ("n1", "n2")
"""
    assert "1 passed" in project.run(source)


def test_a_sweep_below_workers_of_xdist_starts_no_further_workers(project: Project) -> None:
    source = """
import os
from swimring.testing import allow

async def test_calls(cluster, request):
    assert not hasattr(request.config, "workerinput"), "a worker of xdist"
    with allow("this counts processes"):
        open(f"process.{os.getpid()}", "w").close()
"""
    (project.place / "pytest.ini").write_text("[pytest]\naddopts = -n 2\n")
    out = project.run(source, "--swimring-seeds", "4")
    assert "1 passed" in out
    assert "swept test_it.py::test_calls: 4 seeds" in out
    processes = len(list(project.place.glob("process.*")))
    assert processes == min(4, max(1, len(os.sched_getaffinity(0)) // 2))  # two workers share the processors


def test_only_a_coroutine_function_can_take_a_cluster(project: Project) -> None:
    out = project.run("def test_calls(cluster): ...")
    assert "is for tests that are coroutine functions" in out


def test_a_project_with_a_fixture_of_that_name_keeps_its_own(project: Project) -> None:
    source = """
@pytest.fixture
def cluster():
    return "mine"

@pytest.mark.trio
async def test_calls(cluster):
    assert cluster == "mine"
    await trio.to_thread.run_sync(len, "a simulation has no threads")
"""
    assert "1 passed" in project.run(source)


SOMETIMES = """
from swimring.testing import sometimes

@pytest.mark.swimring_sometimes("a late seed")
async def test_it(cluster, swimring_seed):
    (await cluster.run("shop", trio.sleep_forever)).crash()
    if swimring_seed >= 2:
        sometimes("a late seed")
"""


@pytest.mark.slow
def test_a_sweep_counts_faults_and_situations_and_fails_if_one_never_occurs(project: Project) -> None:
    reached = project.run(SOMETIMES, "--swimring-seeds=4", "--swimring-processes=2")
    assert "\n    faults: 4 crash\n    in 2 of 4 runs: a late seed\n" in reached
    assert "1 passed" in reached
    missed = project.run(SOMETIMES, "--swimring-seeds=2", "--swimring-processes=1")
    assert "NeverReached: in none of 2 runs did this occur: a late seed" in missed
    assert "1 failed" in missed
    assert "1 passed" in project.run(SOMETIMES)


COUNTS_ITS_RUNS = """
import itertools
runs = itertools.count()

async def test_it(cluster, swimring_seed):
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as own:
        await own.sendto(b"order %d" % (next(runs) if swimring_seed == 1 else 0), ("localhost", 9))
    await trio.sleep(1)
"""


@pytest.mark.slow
def test_a_seed_that_runs_twice_shows_the_first_event_that_differs(project: Project) -> None:
    assert "1 passed" in project.run(COUNTS_ITS_RUNS, "--swimring-twice")
    for options in (["--swimring-seed=1"], ["--swimring-seeds=3", "--swimring-processes=1"]):
        out = project.run(COUNTS_ITS_RUNS, "--swimring-twice", *options)
        assert "seed 1: two runs of one seed differ" in out
        assert re.search(r"in the first: .* b'order 0'\n.*in the second: .* b'order 1'", out)


def test_a_mark_gives_a_test_its_seed_unless_the_command_gives_one(project: Project) -> None:
    source = "@pytest.mark.swimring_seed(7)\nasync def test_it(cluster):\n    assert cluster.seed != 7\n"
    assert "seed 7; to see it again" in project.run(source)
    assert "1 passed" in project.run(source, "--swimring-seed=0")


HIDDEN_ERRORS = """
async def test_it(cluster, swimring_seed):
    election = Service("election")

    @election.task
    async def campaign(node) -> None:
        assert swimring_seed != 1, f"{1 + 1} leaders"

    @election.on("vote")
    async def vote(request: Request) -> None:
        assert swimring_seed != 1, f"{1 + 1} votes"

    [one] = await cluster.start(1, election)
    await one.node.cast({"ns": "election", "cmd": "vote"})
    await trio.sleep(5)
"""


@pytest.mark.parametrize("options", ["--swimring-seed=1", "--swimring-seeds=4 --swimring-processes=2"])
@pytest.mark.crashes_on_purpose
def test_the_summary_has_each_assertion_that_has_failed_in_a_node_under_any_seed(project: Project, options) -> None:
    output = project.run(HIDDEN_ERRORS, "-q", *options.split())
    assert (output.count("AssertionError: 2 leaders"), output.count("AssertionError: 2 votes")) == (1, 1)
    assert "1 passed" in output


UNANSWERED = """
from swimring import Reminder
from swimring.recipes import Run, Schedule

shop, jobs = Service("shop"), Schedule("jobs", replicas=0)
orders = shop.own_keys(int, durable=True)

@shop.on("audit")
async def audit(request: Request) -> None:
    misspelt_in_cast

@shop.on("order", once=True)
async def order(request: Request) -> None:
    await orders.of(request).remind("confirm", after=0)

@shop.on("pay")
async def pay(request: Request) -> None:
    misspelt_in_call

@orders.on_reminder("confirm", once=False)
async def confirm(request: Request, reminder: Reminder[None]) -> None:
    misspelt_in_reminder

@jobs.run("backup", every=10)
async def backup(run: Run) -> None:
    misspelt_in_job

async def test_it(cluster):
    [one] = await cluster.start(1, shop, jobs)
    await one.node.cast({"ns": "shop", "cmd": "audit", "key": "k"})
    await one.node.call(order, "k")
    with pytest.raises(Exception, match="misspelt"):
        await one.node.call(pay, "k")
    await trio.sleep(30)
"""


@pytest.mark.crashes_on_purpose
def test_the_summary_has_each_error_that_no_caller_gets_once(project: Project) -> None:
    output = project.run(UNANSWERED, "-q")
    assert "1 passed" in output
    assert [output.count(f"misspelt_in_{place}") for place in ("cast", "reminder", "job", "call")] == [1, 1, 1, 0]


STORED_CLOCKS = """
import datetime

@pytest.fixture
def clocks():
    return datetime.datetime.now, datetime.date.today, datetime.datetime.today

@pytest.mark.parametrize("_time", range(3))
async def test_it(cluster, clocks, _time):
    assert {read().year for read in (*clocks, datetime.date.today, datetime.datetime.today)} == {2025}
"""


def test_dates_are_virtual_also_through_the_methods_that_each_fixture_stores_anew(project: Project) -> None:
    assert "3 passed" in project.run(STORED_CLOCKS)


OUTBOX = """
from swimring import Reminder

mirror = Service("mirror")
prices, copies = app.own_keys(int, durable=True), mirror.own_keys(int, durable=True)

@app.on("raise_to", once=True)
async def raise_to(request: Request, price: int) -> None:
    await prices.of(request).remind("send", after=0, id=str(price), data=price)  # an id frees it from the order

@prices.on_reminder("send", shared=True)
async def send(request: Request, reminder: Reminder[int]) -> None:
    await request.node.call(receive, request.key, reminder.data)

@mirror.on("receive", once=True)
async def receive(request: Request, price: int) -> None:
    copies.of(request).state = MERGED

@mirror.on("read", idempotent=True)
async def read(request: Request) -> int:
    return copies.of(request).state

async def test_it(cluster):
    node = (await cluster.start(3, app, mirror))[0].node
    await node.call(raise_to, "ada", 1)
    await node.call(raise_to, "ada", 2)
    await trio.sleep(5)
    assert await node.call(read, "ada") == 2
"""


@pytest.mark.parametrize(
    ("merged", "fails"),
    [("price", True), pytest.param("max(price, copies.of(request).state)", False, marks=pytest.mark.release)],
)
def test_a_strict_exploration_fails_only_an_outbox_that_depends_on_order(project: Project, merged, fails) -> None:
    options = "--swimring-explore-strict", "--swimring-explore-faults=25", "--swimring-no-shrink"
    output = project.run(OUTBOX.replace("MERGED", merged), *options, "--swimring-processes=1")
    assert ("fails with Unreachable" in output, "1 passed" in output) == (fails, not fails)
