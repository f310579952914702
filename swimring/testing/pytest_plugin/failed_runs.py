"""What the pytest plugin does after a simulated test has failed: it saves a picture, and reduces the failure.

A run with dozens of random faults and thousands of calls hides its cause. So `follow_up` *reduces* it, as Hypothesis
shrinks an example: worker processes run the test again with fewer faults, calls and nodes, and a smaller `Scenario` is
kept if it fails in the same way. "The same way" means an equal `Run.signature`: the same kind of error at the same
lines of the test. Last, it tries whether the order in which tasks run matters.

`reduction` has the search itself. This file gives it its time limit, and writes the report.
"""

import contextlib
import hashlib
import itertools
import os
import re
import traceback
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import trio
lazy import pytest

from swimring._internal.nested_errors import leaves_of
from swimring.testing.clusters.fault_plans import Scenario
from swimring.testing.failures.picture import draw
from swimring.testing.failures.reduction import MOST_ITERATIONS, Reduction, describe
from swimring.testing.histories.linearizability import NotLinearizable
from swimring.testing.simulated.sim_cluster import InvariantBroken, SimCluster
from swimring.testing.world.runtime.task_order import Iteration
from swimring.testing.world.runtime.watchdog import Deadlock

from .pytest_workers import WorkerEnded
from .reduction_workers import Request, WorkerResult, Workers, open_workers

_BUDGET: Final = 60.0
"""Seconds for one reduction, unless ``--swimring-shrink-for`` is given."""
_LONGER: Final = 120.0
"""Virtual seconds, beyond twice those of the failed run, after which a smaller run is given up."""
_LONGEST_ERROR: Final = 2_000
_LIBRARIES: Final = (
    f"{Path(__file__).parents[2]}{os.sep}",
    f"{Path(trio.__file__).parent}{os.sep}",
    contextlib.__file__,
)
"""Code whose frames a signature leaves out, because the same error can pass through it by different paths."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """A simulation that has ended."""

    cluster: SimCluster
    ended: float
    """The virtual second at which the test ended."""
    error: BaseException | None
    order: tuple[Iteration, ...] | None = None
    """The iterations of the event loop in which tasks did not run oldest first; None if the seed gave the order."""

    @property
    def scenario(self) -> Scenario:
        """The plans of `random_faults`, the calls of loads and the nodes that the run has begun."""
        calls = tuple(tuple(load.numbers) for load in self.cluster.loads)
        return Scenario(tuple(self.cluster.plans), calls, tuple(self.cluster.starts), self.order)

    @property
    def signature(self) -> str:
        """A text that is equal for the same kinds of errors at the same lines or rules; empty if the run passed."""
        return "\n".join(sorted({_signature(error) for error in leaves_of(self.error)}))

    @property
    def message(self) -> str:
        """The errors in words."""
        texts = (traceback.format_exception_only(error)[0] for error in leaves_of(self.error))
        return "".join(texts).strip()[:_LONGEST_ERROR]

    def picture(self, title: str) -> str:
        """Return the run as a page of HTML."""
        blamed = [error for error in leaves_of(self.error) if isinstance(error, NotLinearizable)]
        title = f"{title}, seed {self.cluster.seed}"
        return draw(self.cluster, title=title, error=self.message, ended=self.ended, violations=blamed)


def _signature(error: BaseException) -> str:
    if isinstance(error, InvariantBroken):
        return f"rule {error.name}"
    if isinstance(error, Deadlock):
        return f"deadlock {error.waits[:1]}"
    locations = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    own = [location for location in locations if not location[0].startswith(_LIBRARIES)]
    # The last place, where the error was raised, counts even in a library.
    return f"{type(error).__qualname__} {own} {locations[-1:]}"


def follow_up(
    item: pytest.Item, show: Callable[[str], None], *, seed: int, picture: str, signature: str, ended: float
) -> str:
    """Save the picture of a run, reduce its failure if there is a ``signature``, and return the report of both.

    ``show`` prints a line at once, since a silent reduction looks like a hang.
    """
    lines = [_save(item, picture, seed=seed, suffix="")]
    budget = item.config.getoption("swimring_shrink_for")
    if budget is None:
        budget = _BUDGET
    is_turned_off = budget <= 0 or item.config.getoption("swimring_no_shrink")
    if not signature or is_turned_off or item.get_closest_marker("xfail"):
        return lines[0]
    show(f"seed {seed} fails; reducing it for up to {budget:g} s (--swimring-no-shrink skips that)")
    with open_workers(item, seed=seed, budget=budget) as workers:
        reducer = _Reducer(workers, signature, until=2 * ended + _LONGER)
        stopped = f"the reduction stopped after {budget:g} s; --swimring-shrink-for gives it more"
        notes = []
        last = None
        try:
            try:
                notes.append(reducer.reduce())
            except _OutOfTime:
                notes.append(stopped)
            last = reducer.draw()
        except WorkerEnded as error:
            notes = [stopped if workers.out_of_time.is_set() else f"a process of the reduction has ended:\n{error}"]
    if reducer.best is not None and reducer.original is not None:
        lines += ["", *describe(reducer.best, reducer.original, seed=seed)]
    if last is not None:
        lines += ["with these lines, the test gives:"]
        lines += [f"    {line}" for line in last.message.splitlines()]
        lines += [_save(item, last.picture, seed=seed, suffix="-reduced")]
    return "\n".join([*lines, *notes])


def _save(item: pytest.Item, picture: str, *, seed: int, suffix: str) -> str:
    """Write a picture to the file that the user has named, else to pytest's cache; return a line for the report."""
    config = item.config
    digest = hashlib.blake2b(item.nodeid.encode(errors="replace"), digest_size=4).hexdigest()
    name = f"{re.sub(r'[^A-Za-z0-9_]+', '-', item.name)[:80]}-{digest}-seed{seed}"
    try:
        if given := config.getoption("swimring_picture"):
            path = config.invocation_params.dir / Path(given).expanduser()
            path = path.with_stem(path.stem + (f"-{name}" if len(item.session.items) > 1 else "") + suffix)
            path.parent.mkdir(parents=True, exist_ok=True)
        elif hasattr(config, "cache"):
            path = config.cache.mkdir("swimring") / f"{name}{suffix}.html"
        else:
            path = vars(config)["_tmp_path_factory"].getbasetemp() / f"{name}{suffix}.html"
        path.write_text(picture, encoding="utf-8", errors="backslashreplace")
    except OSError as error:
        return f"the picture could not be written: {error}"
    return f"picture{' of the reduced run' if suffix else ''}: {path}"


class _OutOfTime(Exception):
    """The budget of the reduction is used up."""


class _Reducer:
    """The reduction of one failure in worker processes. `best` is valid whenever it is interrupted."""

    def __init__(self, workers: Workers, signature: str, *, until: float) -> None:
        self.original: Scenario | None = None
        self.best: Scenario | None = None
        self._workers = workers
        self._signature = signature
        self._plain = Request(scenario=None, until=until)

    def reduce(self) -> str:
        """Run all stages; return a sentence about the end."""
        first = self._failures([self._plain])[0]
        if first is None or first.scenario is None:
            return "not reduced: the test does not fail in the same way when it runs alone in a process"
        self.best = self.original = best = first.scenario
        reduction = Reduction(self._attempt, at_once=self._workers.count)
        for best in reduction.of_scenario(self.original):
            self.best = best
        # An order lists the iterations of the event loop in which tasks do not run oldest first, so `()` has none. If
        # the failure needs some, record those that the seed gives, and reduce them. The result is kept only if it is
        # short, and each of its iterations has few tasks, with one of the user among them.
        if reduction.attempt(replace(best, order=())):
            return "it also fails if all tasks run in the order of their creation"
        recorded = self._failures([replace(self._plain, scenario=best, records_order=True)])[0]
        if recorded is not None and recorded.scenario is not None:
            for best in itertools.chain([recorded.scenario], reduction.of_order(recorded.scenario)):
                order = best.order or ()
                if len(order) <= MOST_ITERATIONS and all(choice.explains for choice in order):
                    self.best = best
        if self.best.order is None:
            return "it also needs the order of tasks of this seed, which no few iterations of your own tasks explain"
        return "it does not fail in this way if all tasks run in the order of their creation"

    def draw(self) -> WorkerResult | None:
        """Run the smallest failure for its picture."""
        if not self.best:
            return None
        # A watched run records its calls for the picture. That takes them along other code, so it may not fail.
        for watched in (True, False):
            if done := self._failures([replace(self._plain, scenario=self.best, watched=watched, drawn=True)])[0]:
                return done
        return None

    def _attempt(self, scenarios: list[Scenario]) -> list[Scenario | None]:
        if self._workers.out_of_time.is_set():
            raise _OutOfTime
        answers = self._failures([replace(self._plain, scenario=scenario) for scenario in scenarios])
        return [None if answer is None else answer.scenario for answer in answers]

    def _failures(self, requests: list[Request]) -> list[WorkerResult | None]:
        """Run these requests. A run that passes, or fails in another way, has None as its answer."""
        return [answer if answer.signature == self._signature else None for answer in self._workers.run(requests)]
