"""The plugin that says which tests run when. A test's marks or its folder decide, and nothing else.

    tier       runs with               its tests
    quick      README's command        those without a mark; in `SLOW_FOLDERS`, those marked ``quick``
    slow       CI                      those marked ``slow``, and the others in `SLOW_FOLDERS`
    release    the release check       those marked ``release``

Each run has the tiers above its own too. A test for the release check also counts as slow, so ``-m "not slow"`` chooses
the quick tests. A run ends with the number of tests that it has left out. The quick run does not import a file whose
text shows that it has no quick test, and counts such files. On a slow machine, CI cannot run all slow tests within its
time limit. It then skips the last ones by ``--skip-after``, and its output says how many.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
SLOW_FOLDERS = ("tests/compatibility/", "tests/dashboard/", "tests/integration/", "tests/simulation/")
COMMANDS = {"slow": ".ci/run, or nox -s tests -- -m slow", "release": "nox -s release_check"}
_MARKS_ALL_SLOW = re.compile(r"(?m)^pytestmark = \[?pytest\.mark\.(slow|release)\b")


def marked(mark, cases):
    """Return these cases of a parametrised test with ``mark``."""
    return [pytest.param(*case.values, id=case.id, marks=[*case.marks, mark]) for case in map(_to_param, cases)]


def _to_param(case):
    if isinstance(case, type(pytest.param())):
        return case
    if isinstance(case, tuple):  # it has one value for each parameter
        return pytest.param(*case)
    return pytest.param(case)


def all_but_first(mark, cases):
    first, *others = cases
    return [first, *marked(mark, others)]


def all_but_last(mark, cases):
    *others, last = cases
    return [*marked(mark, others), last]


def tier_of(item: pytest.Item) -> str:
    marks = {mark.name for mark in item.iter_markers()}
    if "release" in marks:
        return "release"
    if "slow" in marks:
        return "slow"
    if item.nodeid.startswith(SLOW_FOLDERS) and "quick" not in marks:
        return "slow"
    return "quick"


def has_no_quick_test(path: Path, name: str) -> bool:
    """Return whether the text of a test file shows that. ``name`` is its path from the root."""
    source = path.read_text(encoding="utf-8")
    if name.startswith(SLOW_FOLDERS) and "mark.quick" not in source:
        return True
    return _MARKS_ALL_SLOW.search(source) is not None


class Tiers:
    def __init__(self) -> None:
        self._left_out = Counter()

    def pytest_ignore_collect(self, collection_path, config):
        is_test_file = collection_path.match("test_*.py") and collection_path.is_relative_to(config.rootpath)
        if config.getoption("markexpr") != "not slow" or not is_test_file:
            return None
        if not has_no_quick_test(collection_path, collection_path.relative_to(config.rootpath).as_posix()):
            return None
        self._left_out["files"] += 1
        return True

    def pytest_itemcollected(self, item):
        if tier_of(item) != "quick":
            item.add_marker(pytest.mark.slow)

    @pytest.hookimpl(tryfirst=True)  # before its fixtures
    def pytest_runtest_setup(self, item):
        end = item.config.getoption("skip_after", default=None)
        if end is not None and time.time() > end:  # noqa: TID251 - the limit is one of real time
            pytest.skip(f"NOT RUN for lack of time: {COMMANDS['slow']}")

    def pytest_deselected(self, items):
        self._left_out.update(map(tier_of, items))

    def pytest_sessionfinish(self, session):
        if hasattr(session.config, "workeroutput"):  # with xdist only the workers collect, each the same tests
            session.config.workeroutput["left_out"] = dict(self._left_out)

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        self._left_out |= Counter(getattr(node, "workeroutput", {}).get("left_out"))

    def pytest_terminal_summary(self, terminalreporter):
        for tier, command in COMMANDS.items():
            if count := self._left_out[tier]:
                terminalreporter.write_line(f"{count} {tier} tests are left out. To run them: {command}")
        if count := self._left_out["files"]:
            terminalreporter.write_line(f"{count} further files have only such tests, and were not imported")
