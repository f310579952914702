"""Which runs of a test happen. `choose_mode` reads that from the options, once for the session.

    Once         one run
    Explored     the trials of an exploration, and then a run with the fault that has failed the test
    Sweep        many seeds, in further processes of pytest
    SweepShare   some of those seeds, in one of these processes
    Reduction    the smaller runs that another process asks for, to find the smallest that still fails
    Twice        two runs in place of the reported one, which have to be equal

pytest reports one run of each test. A mode makes its other runs before that one, by `ClusterTest.run_unreported`.
This module is imported in every project, so each mode imports its machinery when it needs it.
"""

# ruff: noqa: ARG002, D102, PLC0415 - `RunMode` has the signatures, and their docstrings

from collections.abc import Iterable
from typing import Any, Final, Protocol

import pytest

lazy from swimring.testing.exploration.trials import TrialRun
lazy from swimring.testing.failures.repeated_runs import first_difference
lazy from swimring.testing.world.runtime.sweep_summary import NeverReached, SweepSummary

from .cluster_tests import LACKING, SEED, ClusterTest, SimulatedRun, lacking_for_reruns, seed_of
from .gap_summary import forget_gaps
from .run_summary import forget_delays, marking_lines
lazy from .explorer import Explorer
lazy from .failed_runs import Run, follow_up
lazy from .failure_reports import report_run
lazy from .reduction_workers import Request
lazy from .seed_sweep import Share, Swept, sweep, sweep_share

SWEPT: Final = "swimring sweep"
"""The property of a report with the summary of its sweep."""
_FOLLOW_UP: Final = "picture and reduction"


class RunMode(Protocol):
    """Serves one test at a time."""

    def begin(self, test: ClusterTest, nextitem: pytest.Item | None) -> bool:
        """Make the runs that precede the reported one. Return True if the mode has also reported the test."""

    def new_run(self) -> SimulatedRun:
        """Return the settings of the run that pytest reports."""

    def conclude(self, test: ClusterTest, run: SimulatedRun) -> None:
        """Add what the reported ``run`` has shown to the report, and raise if the test is not to pass."""


def choose_mode(config: pytest.Config) -> RunMode:
    """Return the mode for the options. A worker gets those of the process that has started it, and one more."""
    option = config.option
    mode: RunMode = Once(config)
    if option.swimring_explore or option.swimring_fault:
        explorer = Explorer(config)
        config.pluginmanager.register(explorer)
        mode = Explored(config, explorer)
    if option.swimring_twice:
        mode = Twice(mode)
    if option.swimring_reduce:
        return Reduction(config)
    if option.swimring_share is not None:
        return SweepShare(mode)
    return mode if option.swimring_seeds == 1 else Sweep(config)


class Once:
    """The test as it is written. A failure gets a report and a picture, and may be reduced."""

    def __init__(self, config: pytest.Config) -> None:
        """Read the options."""
        self._option = config.option
        self._is_drawn = bool(config.option.swimring_picture)

    def begin(self, test: ClusterTest, nextitem: pytest.Item | None) -> bool:
        return False

    def new_run(self) -> SimulatedRun:
        return SimulatedRun(watched=self._is_drawn)

    def conclude(self, test: ClusterTest, run: SimulatedRun) -> None:
        __tracebackhide__ = True
        test.item.add_report_section("call", "simulated cluster", report_run(test, run, cause=self._cause_of(run)))
        findings = self._findings(test.item, run)
        if run.findings is not None:
            run.findings.update(findings)
        elif findings:
            test.item.add_report_section("call", _FOLLOW_UP, _follow_up(test, findings))
        if run.error is not None:
            raise run.error from run.error.__cause__

    def _cause_of(self, run: SimulatedRun) -> str:
        return ""

    def _findings(self, item: pytest.Item, run: SimulatedRun) -> dict[str, Any]:
        """Return the arguments of `follow_up`, which draws the run and reduces its failure; empty if none."""
        failed = not isinstance(run.error, KeyboardInterrupt | pytest.xfail.Exception | pytest.skip.Exception | None)
        if not (failed or run.watched) or (result := _result_of(run)) is None:
            return {}
        # An ordinary test that fails while its code is being written is reported at once.
        is_wanted = run.findings is not None or self._option.swimring_shrink_for is not None
        is_reduced = failed and run.explored is None and (is_wanted or result.cluster.plans)
        # The signature says what has failed, so that a reduction recognizes the same failure.
        signature = result.signature if is_reduced and not lacking_for_reruns(item) else ""
        picture = result.picture(item.nodeid)
        return {"seed": seed_of(item), "picture": picture, "signature": signature, "ended": result.ended}


class Explored(Once):
    """``--swimring-explore`` and ``--swimring-fault``."""

    def __init__(self, config: pytest.Config, explorer: Explorer) -> None:
        """Leave the search to ``explorer``."""
        super().__init__(config)
        self._explorer = explorer

    def begin(self, test: ClusterTest, nextitem: pytest.Item | None) -> bool:
        from swimring._internal.nested_errors import leaves_of

        def run_test(explored: TrialRun) -> list[BaseException]:
            run = self._run_of(explored)
            cause = f" (only with an injected fault: {str(explored.trial) or 'a delay or another order of calls'})"
            with marking_lines(test.item, "" if explored.is_script else cause):
                test.run_unreported(run)
            return leaves_of(run.error)

        if not _can_rerun(test):
            return False
        if test.has_examples:
            self._explorer.leave_out(test.item, "Hypothesis draws its examples; write a plain test of one of them")
        else:
            self._explorer.explore(test.item, run_test, test.show)
            forget_delays(test.item)
            forget_gaps(test.item)
        return False

    def new_run(self) -> SimulatedRun:
        explored = self._explorer.reported_run()
        return super().new_run() if explored is None else self._run_of(explored)

    def conclude(self, test: ClusterTest, run: SimulatedRun) -> None:
        __tracebackhide__ = True
        super().conclude(test, run)
        self._explorer.check_pass(run.explored)

    def _run_of(self, explored: TrialRun) -> SimulatedRun:
        logging = self._explorer.logging_from_fault_on(explored)
        return SimulatedRun(explored=explored, logging=logging, watched=self._is_drawn)

    def _cause_of(self, run: SimulatedRun) -> str:
        if run.error is None or run.explored is None or not run.explored.began:
            return ""
        return self._explorer.explain(run.explored)


class Twice:
    """``--swimring-twice``. It wraps the mode whose reported run it doubles."""

    def __init__(self, mode: RunMode) -> None:
        """Wrap ``mode``."""
        self._mode = mode
        self._first: SimulatedRun | None = None

    def begin(self, test: ClusterTest, nextitem: pytest.Item | None) -> bool:
        self._first = None
        self._mode.begin(test, nextitem)
        if _can_rerun(test) and not test.has_examples:
            self._first = self.new_run()
            test.run_unreported(self._first)
        return False

    def new_run(self) -> SimulatedRun:
        run = self._mode.new_run()
        run.events = []
        return run

    def conclude(self, test: ClusterTest, run: SimulatedRun) -> None:
        __tracebackhide__ = True
        first = self._first
        if first is not None and not isinstance(run.error, KeyboardInterrupt):
            difference = first_difference(first.events or (), run.events or (), (first.lines, run.lines))
            if difference:
                pytest.fail(f"seed {seed_of(test.item)}: {difference}", pytrace=False)
        self._mode.conclude(test, run)


class Sweep(Once):
    """``--swimring-seeds``, in the process of the user. It reports the lowest seed that fails."""

    def begin(self, test: ClusterTest, nextitem: pytest.Item | None) -> bool:
        if not _can_rerun(test):
            return False
        item = test.item
        first = self._option.swimring_seed or 0
        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        swept = sweep(
            item, range(first, first + self._option.swimring_seeds), processes=self._option.swimring_processes
        )
        _summarise(item, swept)
        if swept.findings:
            section = f"Captured {_FOLLOW_UP} call", _follow_up(test, swept.findings)
            next(report for report in swept.reports if report.when == "call").sections.append(section)
        _log_end(item, swept.reports)
        return True


class SweepShare:
    """A worker of a sweep. It wraps the mode of each of its seeds."""

    def __init__(self, mode: RunMode) -> None:
        """Wrap ``mode``."""
        self._mode = mode
        self._findings: dict[str, Any] = {}

    def begin(self, test: ClusterTest, nextitem: pytest.Item | None) -> bool:

        item = test.item

        def prepare(seed: int) -> None:
            item.stash[SEED] = seed
            self._findings.clear()
            self._mode.begin(test, nextitem)

        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        share = Share.read(item.config.option.swimring_share)
        reports = sweep_share(
            item, share, prepare=prepare, trace=lambda: test.trace, findings=lambda: self._findings, nextitem=nextitem
        )
        _log_end(item, reports)
        return True

    def new_run(self) -> SimulatedRun:
        run = self._mode.new_run()
        run.findings = self._findings
        return run

    def conclude(self, test: ClusterTest, run: SimulatedRun) -> None:
        __tracebackhide__ = True
        self._mode.conclude(test, run)


class Reduction(Once):
    """A worker of a reduction."""

    def begin(self, test: ClusterTest, nextitem: pytest.Item | None) -> bool:
        from .reduction_workers import WorkerResult, serve

        def answer(request: Request) -> WorkerResult:
            run = SimulatedRun(request=request, watched=request.watched)
            test.run_unreported(run)
            if (result := _result_of(run)) is None or result.ended >= request.until:
                return WorkerResult()
            picture = result.picture(f"{test.item.nodeid}, reduced") if request.drawn else ""
            return WorkerResult(
                scenario=result.scenario, signature=result.signature, message=result.message, picture=picture
            )

        serve(test.item.config, answer)
        return True


def _can_rerun(test: ClusterTest) -> bool:
    """Return whether this version of pytest can repeat a test. If not, the fixture `cluster` will say why."""
    if lacking := lacking_for_reruns(test.item):
        test.item.stash[LACKING] = lacking[0]
    return LACKING not in test.item.stash


def _result_of(run: SimulatedRun) -> Run | None:

    if run.cluster is None:
        return None
    order = None if run.iterations is None else tuple(run.iterations)
    return Run(cluster=run.cluster, ended=run.ended, error=run.error, order=order)


def _follow_up(test: ClusterTest, findings: dict[str, Any]) -> str:

    return follow_up(test.item, test.show, **findings)


def _log_end(item: pytest.Item, reports: Iterable[pytest.TestReport]) -> None:
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)


def _summarise(item: pytest.Item, swept: Swept) -> None:
    """Add what a sweep has reached to its reports, and fail one that has passed without reaching a situation."""
    summary = SweepSummary.expecting(name for mark in item.iter_markers("swimring_sometimes") for name in mark.args)
    summary.add(swept.summary)
    lines = [f"{item.nodeid}: {swept.seeds} seeds, traces {swept.digest}", *summary.lines()]
    swept.reports[0].user_properties.append((SWEPT, "\n    ".join(lines)))
    if all(report.passed for report in swept.reports):
        try:
            summary.check()
        except NeverReached as error:
            report = next(report for report in swept.reports if report.when == "call")
            report.outcome = "failed"
            report.longrepr = f"NeverReached: {error}"
