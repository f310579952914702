"""The part of the pytest plugin that says what a green run has not tested, and what to type.

It lists the gaps of each test that has passed (see `runtime.gaps`), and each option that has had no effect. Neither
fails a test. The facts travel in pytest's reports, since only those reach the main process of xdist or of a sweep.
"""

from collections.abc import Callable, Generator, Iterator
from typing import Final

import pytest

lazy from swimring.testing.world.runtime.gaps import Gaps, collecting_gaps

GAPS: Final = "swimring_gaps"
"""The attribute of a report with the gaps of its test."""
ALLOW_GAPS: Final = "swimring_allow_gaps"
_FIXTURES: Final = "swimring_fixtures"
"""The attribute of a report with those fixtures of swimring that its test takes."""
_GAPS: Final[pytest.StashKey[Gaps]] = pytest.StashKey()
_NEED_A_CLUSTER: Final = (
    "--swimring-seeds", "--swimring-explore", "--swimring-explore-strict", "--swimring-fault", "--swimring-twice",
    "--swimring-real", "--swimring-real-faults", "--swimring-storage", "--swimring-picture",
)  # fmt: skip


class GapSummary:
    """Collects the gaps from all runs of each test, and prints those of the tests that pass."""

    def __init__(self, has_cluster: Callable[[pytest.Item], bool]) -> None:
        """``has_cluster`` returns whether a test takes the fixture `cluster`."""
        self._has_cluster = has_cluster
        self._lines: list[str] = []
        self._used_fixtures: set[str] = set()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None]:
        """Collect the gaps while the test runs."""
        if item.get_closest_marker(ALLOW_GAPS):
            return (yield)
        with collecting_gaps(item.stash.setdefault(_GAPS, {})):
            return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Note the gaps and the fixtures in the report."""
        report = yield
        if report.when == "call" and (gaps := item.stash.get(_GAPS, None)):
            vars(report)[GAPS] = dict(gaps)
        if self._has_cluster(item):
            vars(report)[_FIXTURES] = ["cluster", "swimring_seed"]
        elif "swimring_seed" in getattr(item, "fixturenames", ()):
            vars(report)[_FIXTURES] = ["swimring_seed"]
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Keep the open gaps of a test that has passed."""
        self._used_fixtures.update(getattr(report, _FIXTURES, ()))
        if report.when == "call" and report.passed:
            lines = dict.fromkeys(getattr(report, GAPS, {}).values())
            self._lines += [f"{report.nodeid}: {line}" for line in lines if line]

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, exitstatus: int) -> None:
        """Print the gaps, and in a green run the options without an effect."""
        for line in self._lines:
            terminalreporter.write_line(line, yellow=True)
        if self._lines:
            advice = f"these tests have not tested all that they ask for. If one means it: @pytest.mark.{ALLOW_GAPS}"
            terminalreporter.write_line(advice, yellow=True)
        if exitstatus == pytest.ExitCode.OK and not terminalreporter.config.getoption("collectonly"):
            for line in self._options_without_effect(terminalreporter.config):
                terminalreporter.write_line(line, yellow=True)

    def _options_without_effect(self, config: pytest.Config) -> Iterator[str]:
        """Yield a line for each such option that was typed. Those of `addopts` are meant for other runs, too."""
        typed = typed_options(config)
        if "--swimring-explore-faults" in typed and not config.getoption("swimring_explore"):
            yield "nothing was explored: --swimring-explore-faults only sets a limit, so add --swimring-explore-strict"
        if "--swimring-processes" in typed and config.getoption("swimring_seeds") == 1:
            yield "--swimring-processes had no effect: add --swimring-seeds N"
        if "--swimring-picture" in typed and config.getoption("swimring_real"):
            yield "--swimring-picture had no effect: it draws only simulations, so run without real processes"
        if "--swimring-seed" in typed and "swimring_seed" not in self._used_fixtures:
            yield "--swimring-seed had no effect: no test that has run takes the fixture `cluster` or `swimring_seed`"
        for option in _NEED_A_CLUSTER:
            if option in typed and "cluster" not in self._used_fixtures:
                yield f"{option} had no effect: no test that has run takes the fixture `cluster`"


def typed_options(config: pytest.Config) -> set[str]:
    """Return the words of the command line, without the values that follow a ``=``."""
    return {str(argument).partition("=")[0] for argument in config.invocation_params.args}


def forget_gaps(item: pytest.Item) -> None:
    """Drop the gaps of an exploration's trials, which end early or lose data. The run without faults follows."""
    item.stash[_GAPS] = {}
