"""Where one run of a test happens: in a simulation, or on real processes. Hypothesis wraps either.

Each place turns the coroutine function of a test into a plain function. So pytest-trio and the plugins of anyio and
asyncio leave the test alone in all of their modes.
"""

import contextlib
import functools
import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, cast

import pytest
import trio

from swimring._internal.nested_errors import leaves_of
from swimring.testing.failures.repeated_runs import StepRecorder, recording_lines
from swimring.testing.processes.steady_clock import SteadyClock

# That module loads the whole kit: an import inside of a simulation would change its first run.
from swimring.testing.public_names import open_real_cluster, open_sim_cluster, run_simulation
from swimring.testing.world.runtime.determinism_guard import note_temporary
from swimring.testing.world.runtime.gaps import open_gap
from swimring.testing.world.runtime.slow_waits import explaining_to
from swimring.testing.world.runtime.task_order import check_decisions, decisions_of, ordering
from swimring.testing.world.runtime.virtual_clock import VirtualClock
lazy from swimring.testing.processes.real_cluster import RealCluster

from .cluster_tests import ClusterTest, SimulatedRun, seed_of
from .failure_reports import real_report, replay_command, report_run
from .fixtures import run_test
lazy from .run_modes import RunMode


def as_plain_function(test: ClusterTest, mode: RunMode) -> Callable[..., None]:
    """Return the function that pytest is to call for ``test``."""
    place = OnProcesses(test) if test.item.config.getoption("swimring_real") else Simulated(test, mode)
    if test.has_examples:
        return _for_each_example(test, place)

    @functools.wraps(test.item.obj)
    def run(**arguments: Any) -> None:
        place.run(arguments)

    return run


class Place(ABC):
    """Opens a cluster for one test, and runs the test in it."""

    title: str
    """That of its section in pytest's report."""

    def __init__(self, test: ClusterTest) -> None:
        """Serve ``test``."""
        self._test = test
        self.report = ""
        """The description of the last failure of `run_plainly`."""

    def run(self, arguments: Mapping[str, Any]) -> None:
        """Run the test with the values of its fixtures, and report a failure."""
        self.report = ""
        try:
            self.run_plainly(arguments)
        finally:
            self._test.item.add_report_section("call", self.title, self.report)

    @abstractmethod
    def run_plainly(self, arguments: Mapping[str, Any]) -> None:
        """Run the test as it is written, whatever the run mode is. Raise its error outside of any group."""


class OnProcesses(Place):
    """Real processes, in real time."""

    title = "cluster of processes"

    def run_plainly(self, arguments: Mapping[str, Any]) -> None:
        """See `Place.run_plainly`."""
        item = self._test.item
        options = {"faults": item.config.option.swimring_real_faults, "storage": item.config.option.swimring_storage}
        cluster: RealCluster | None = None

        async def main() -> None:
            nonlocal cluster
            async with open_real_cluster(**{"seed": seed_of(item), **options, **_settings(item)}) as cluster:
                await run_test(self._test, arguments, cluster)

        try:
            trio.run(main, clock=SteadyClock())
        except BaseException as error:  # noqa: BLE001 - re-raised; the report is for every kind of failure
            if cluster is not None:
                self.report = real_report(cluster, replay_command(item), error)
            single = _single_error(error)
            raise single from single.__cause__


class Simulated(Place):
    """A simulation, in virtual time and from a seed."""

    title = "simulated cluster"

    def __init__(self, test: ClusterTest, mode: RunMode) -> None:
        """Let ``mode`` set up and conclude the runs that pytest reports."""
        super().__init__(test)
        self._mode = mode

    def run(self, arguments: Mapping[str, Any]) -> None:
        """Make the run that the mode asks for."""
        test = self._test
        run = test.unreported or self._mode.new_run()
        with explaining_to(test.explain), run.logging:
            self._simulate(arguments, run)
        test.trace = run.cluster.network.trace.digest if run.cluster else ""
        # The mode reads the error of an unreported run itself, which saves pytest's report of it.
        if run is not test.unreported or isinstance(run.error, KeyboardInterrupt):
            self._mode.conclude(test, run)

    def run_plainly(self, arguments: Mapping[str, Any]) -> None:
        """See `Place.run_plainly`."""
        run = SimulatedRun()
        self._simulate(arguments, run)
        if run.error is not None:
            self.report = report_run(self._test, run)
            raise run.error

    def _simulate(self, arguments: Mapping[str, Any], run: SimulatedRun) -> None:
        try:
            run_simulation(_run_simulated, self._test, arguments, run, seed=seed_of(self._test.item))
        except BaseException as error:  # noqa: BLE001 - the caller raises it, after a report
            run.error = _single_error(error)


async def _run_simulated(test: ClusterTest, arguments: Mapping[str, Any], run: SimulatedRun) -> None:
    item = test.item
    if isinstance(folder := item.funcargs.get("tmp_path"), Path):
        note_temporary(folder)
    request = run.request
    mark = item.get_closest_marker("swimring_order")
    scenario = None if request is None else request.scenario
    decisions = None if mark is None else check_decisions(mark.args)
    if scenario is not None and scenario.order is not None:
        decisions = decisions_of(scenario.order)
    is_ordered = decisions is not None or (request is not None and request.records_order)
    if run.explored is not None and hasattr(arguments.get("subtests"), "test"):
        # pytest would report the error of a subtest at once, and hide it from the exploration.
        arguments["subtests"].test = lambda *_args, **_labels: contextlib.nullcontext()
    open_cluster = open_sim_cluster if run.explored is None else run.explored.open_cluster
    with ordering(decisions) if is_ordered else contextlib.nullcontext() as run.iterations:
        async with open_cluster(**_settings(item)) as cluster:
            run.cluster = cluster
            cluster.scenario = scenario
            cluster.watched = run.watched
            if run.events is not None:
                cluster.network.trace.events = run.events
                trio.lowlevel.add_instrument(StepRecorder(run.events))
            if request is not None:
                # Stop the run at `request.until` through a cancel scope that exists anyway. Scopes are numbered, and
                # their numbers affect the schedule: with one more, the reduced test would run differently once pasted.
                scope = trio.lowlevel.current_task().child_nurseries[-1].cancel_scope
                cast("VirtualClock", trio.lowlevel.current_clock()).alarm(scope.cancel, is_own=True).due = request.until
            try:
                with contextlib.nullcontext() if run.events is None else recording_lines(run.lines, run.events):
                    # The rules take their last look before a teardown resets what they read.
                    await run_test(test, arguments, cluster, on_return=cluster._take_last_look)  # noqa: SLF001
            finally:
                run.ended = trio.current_time()


def _for_each_example(test: ClusterTest, place: Place) -> Callable[..., None]:
    """Return the test of Hypothesis with a new cluster, and new deferred fixtures, for each example."""
    item = test.item
    given = item.obj
    names = [*inspect.signature(test.function).parameters]

    @functools.wraps(test.function)
    def run_example(*args: Any, **kwargs: Any) -> None:
        arguments = dict(zip(names, args, strict=False), **kwargs)
        if inspect.ismethod(given):
            arguments[names[0]] = item.instance
        place.run_plainly(arguments)

    # Without the attributes of `given`: its plugin would object that the examples share the fixture `cluster`.
    @functools.wraps(given, updated=())
    def run_examples(**arguments: Any) -> None:
        given.hypothesis.inner_test = run_example  # only for now, since the cases of a parametrized test share it
        try:
            if inspect.ismethod(given):  # Hypothesis refuses a second instance, and pytest makes one for each case
                given.__func__(None, **arguments)
            else:
                given(**arguments)
        except BaseException:
            item.add_report_section("call", place.title, place.report)  # the last example is the smallest
            raise
        finally:
            given.hypothesis.inner_test = test.function

    return run_examples


def _settings(item: pytest.Item) -> dict[str, Any]:
    """Return the arguments of the closest mark `swimring`."""
    marks = [dict(mark.kwargs) for mark in item.iter_markers("swimring")]
    settings = marks[0] if marks else {}
    if "rules" not in settings and any(outer.get("rules") for outer in marks[1:]):
        open_gap("the `rules` of an outer mark `swimring` were not checked: repeat them in the closest mark")
    if settings.get("seed") is not None and item.config.getoption("swimring_seeds") != 1:
        open_gap("`seed=` in the mark `swimring` gave all seeds the same faults: use the mark `swimring_seed`")
    return settings


def _single_error(error: BaseException) -> BaseException:
    """Return the one error in nested groups, Ctrl-C, or the first of nothing but skips. A skip hides no error."""
    leaves = leaves_of(error)
    if len(leaves) == 1 or all(isinstance(leaf, pytest.skip.Exception) for leaf in leaves):
        return leaves[0]
    return next((leaf for leaf in leaves if isinstance(leaf, KeyboardInterrupt)), error)
