"""A test that takes `cluster`, and one run of it. Run modes and places exchange these two objects."""

import contextlib
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, cast

import pytest
lazy from _pytest.runner import runtestprotocol  # a private name, which other tests must not need

lazy from swimring.testing.exploration.trials import TrialRun
lazy from swimring.testing.failures.repeated_runs import Event, Line
lazy from swimring.testing.simulated.sim_cluster import SimCluster
lazy from swimring.testing.world.runtime.task_order import Iteration

lazy from .reduction_workers import Request

TEST: Final[pytest.StashKey[ClusterTest]] = pytest.StashKey()
"""Only the tests that this plugin runs have it."""
SEED: Final = pytest.StashKey[int]()
"""The seed that a sweep has chosen for the next run of a test."""
LACKING: Final = pytest.StashKey[str]()
"""A private name that the test needs, and that this version of pytest lacks."""


@dataclass(slots=True, kw_only=True)
class SimulatedRun:
    """One run of a simulated test: the settings of its cluster, and what became of it."""

    request: "(Request | None)" = None  # noqa: UP037 - or the class loads it
    """The request of a reduction; None for the test as it is written."""
    explored: "(TrialRun | None)" = None  # noqa: UP037 - or the class loads it
    """The faults of an exploration; None for the test as it is written."""
    logging: contextlib.AbstractContextManager[None] = field(default_factory=contextlib.nullcontext)
    """The block around the simulation. An exploration filters the log there."""
    watched: bool = False
    """Whether a picture of the run is wanted, also if it passes."""
    findings: dict[str, Any] | None = None
    """In a sweep, a place for the arguments of `follow_up`. Only the lowest seed that fails is followed up."""
    events: "list[Event] | None" = None  # noqa: UP037 - or the class loads it
    """A list for all steps of tasks and all deliveries, if they are compared."""
    lines: "list[Line]" = field(default_factory=list)  # noqa: UP037 - or the class loads it
    """The lines of the user's code that have run, if the events are compared."""
    cluster: "(SimCluster | None)" = None  # noqa: UP037 - or the class loads it
    iterations: "list[Iteration] | None" = None  # noqa: UP037 - or the class loads it
    """The order of tasks in the iterations of the event loop, if that is prescribed or recorded."""
    ended: float = 0.0
    error: BaseException | None = None


@dataclass(slots=True, kw_only=True, eq=False)
class ClusterTest:
    """A coroutine test that takes `cluster`, directly or by a fixture."""

    item: pytest.Function
    function: Any
    """Its original coroutine function."""
    has_examples: bool
    """Whether Hypothesis calls it. Such a test has many clusters, and is not explored, compared or reduced."""
    fixtures: dict[Any, tuple[Callable[..., Any], tuple[str, ...]]]
    """The function and the parameter names of each fixture, before other plugins replace them."""
    unreported: SimulatedRun | None = None
    """The run of `run_unreported`, while it lasts."""
    trace: str = ""
    """A hash of the network traffic of the last run. Equal runs have equal hashes."""
    _has_explained: bool = False

    def run_unreported(self, run: SimulatedRun) -> None:
        """Make an extra run. Its outcome is left in ``run``, and pytest does not report it."""
        self.unreported = run
        run_again(self.item, cast("pytest.Item", self.item.parent))  # fixtures of wider scopes stay
        self.unreported = None
        forget_run(self.item)

    def show(self, text: str) -> None:
        """Print a line about the test at once, past the capture of its output."""
        capture: Any = self.item.config.pluginmanager.getplugin("capturemanager")
        with capture.global_and_fixture_disabled() if capture else contextlib.nullcontext():
            print(f"\n{self.item.name}: {text}", file=sys.stderr, flush=True)  # noqa: T201 - a logger would be captured

    def explain(self, text: str) -> None:
        """Print why the test is slow while it still runs; once for all its seeds."""
        if not self._has_explained:
            self._has_explained = True
            self.show(text)


def seed_of(item: pytest.Item) -> int:
    """Return the seed of the current run of ``item``."""
    seed: int | None = item.stash.get(SEED, item.config.getoption("swimring_seed"))
    if seed is not None:
        return seed
    mark = item.get_closest_marker("swimring_seed")
    match (0,) if mark is None else mark.args:
        case [int(seed)]:
            return seed
        case wrong:
            raise pytest.UsageError(f"{item.nodeid}: swimring_seed takes one whole number, not {wrong!r}")


def lacking_for_reruns(item: pytest.Item) -> list[str]:
    """Return the private names that `run_again` needs, and that this version of pytest lacks."""
    owners = {"runtestprotocol": sys.modules.get("_pytest.runner"), "_initrequest": item, "_report_sections": item}
    return [name for name, owner in owners.items() if not hasattr(owner, name)]


def run_again(item: pytest.Item, nextitem: pytest.Item | None) -> list[pytest.TestReport]:
    """Run ``item`` without the fixtures and the captured output of its last run, and log nothing."""
    forget_run(item)
    return runtestprotocol(item, log=False, nextitem=nextitem)


def forget_run(item: pytest.Item) -> None:
    """Prepare ``item`` for another run."""
    assert isinstance(item, pytest.Function)
    item._initrequest()  # noqa: SLF001 - pytest has no public way; plugins that rerun tests do the same
    item._report_sections.clear()  # noqa: SLF001
