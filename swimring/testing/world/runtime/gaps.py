"""The *gaps* of a test: faults that have had no effect, and checks that have not looked. pytest's summary lists them.

    cluster.partition(one, other)  # without `with`, the network stays whole, and the test passes

A gap is opened where the test asks for a fault or a check, and closed where that takes effect. A closed gap stays
closed. So a line of the test that runs in a loop, or under many seeds, is listed only if it has never had an effect.

Invariant: a gap raises nothing, draws no random number and wakes no task, so it changes no run.
"""

import contextlib
import inspect
import traceback
from collections.abc import Iterable, Iterator
from pathlib import PurePath
from typing import Final, TypeAlias

Gaps: TypeAlias = dict[str, str]
"""The line of the summary for each gap, by the gap's name. The line of a closed gap is empty."""

LACKS_BLOCK: Final = "this fault never began: put it in a `with` block"
LACKS_ASYNC_BLOCK: Final = "this never began: put it in an `async with` block"
LACKS_TIME: Final = "no time passed during this fault: `await` a call or a sleep before it ends"
MET_NO_PACKET: Final = "no packet met this fault: check its nodes, and `await` their traffic within its block"

_INNER_MODULES: Final = ("swimring.", "contextlib")
_NOT_OF_TEST: Final = (
    "swimring.testing.clusters.plan_runner", "swimring.testing.exploration.", "swimring.testing.pytest_plugin.explorer",
    "_pytest.", "trio.",
)  # fmt: skip
"""Callers that act for no line of the test: random faults, trials, reports, and the tasks of the cluster."""
_collected: Final[list[Gaps]] = []


class Gap:
    """One fault or check, which the summary lists until it is closed."""

    def __init__(self, gaps: Gaps, name: str, place: str, problem: str) -> None:
        """Open the gap, unless ``gaps`` has it already. Its line consists of ``place`` and ``problem``."""
        self._gaps = gaps
        self._name = name
        self._place = place
        gaps.setdefault(name, place + problem)

    def explain(self, problem: str) -> None:
        """Replace the problem, if the gap is still open."""
        if self._gaps[self._name]:
            self._gaps[self._name] = self._place + problem

    def close(self) -> None:
        """Keep the gap out of the summary."""
        self._gaps[self._name] = ""


@contextlib.contextmanager
def collecting_gaps(gaps: Gaps) -> Iterator[None]:
    """Keep the gaps of the block in ``gaps``."""
    _collected.append(gaps)
    try:
        yield
    finally:
        _collected.pop()


def are_gaps_collected() -> bool:
    """Return whether a summary will list the gaps. Without pytest, there is none."""
    return bool(_collected)


def open_gap(problem: str) -> Gap:
    """Open a gap of the whole test."""
    return Gap(_collected[-1] if _collected else {}, problem, "", problem)


def open_gap_at_caller(problem: str) -> Gap:
    """Open a gap for the line of the test that has called swimring. Without such a line, the gap is never listed."""
    called = ""
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        module = str(frame.f_globals.get("__name__"))
        if not _collected or module.startswith(_NOT_OF_TEST):
            break
        if not module.startswith(_INNER_MODULES):
            file = PurePath(frame.f_code.co_filename)
            name = f"{file}:{line} {called} {problem}"  # one line may begin several faults
            return Gap(_collected[-1], name, f"{file.name}:{line}: ", problem)
        called = frame.f_code.co_name
    return unlisted_gap()


def unlisted_gap() -> Gap:
    """Return a gap that no summary lists."""
    return Gap({}, "", "", "")


def merge_gaps(runs: Iterable[Gaps]) -> Gaps:
    """Return the gaps of several ``runs`` of one test. A gap that one of them has closed is closed."""
    merged: Gaps = {}
    for gaps in runs:
        for name, line in gaps.items():
            if name not in merged or not line:
                merged[name] = line
    return merged
