"""The plugin that says which tests run when. A test's marks or its folder decide, and nothing else.

    tier       runs with               its tests
    quick      README's command        those without a mark; in `SLOW_FOLDERS`, those marked ``quick``
    slow       CI                      those marked ``slow``, and the others in `SLOW_FOLDERS`
    release    the release check       those marked ``release``

Each run has the tiers above its own too. A test for the release check also counts as slow, so ``-m "not slow"`` chooses
the quick tests. Every file is imported, and a run ends with the number of tests that it has left out.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
SLOW_FOLDERS = ("tests/compatibility/", "tests/dashboard/", "tests/integration/", "tests/simulation/")
COMMANDS = {"slow": ".ci/run, or nox -s tests -- -m slow", "release": "nox -s release_check"}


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


class Tiers:
    def __init__(self) -> None:
        self._left_out = Counter()

    def pytest_itemcollected(self, item):
        if tier_of(item) != "quick":
            item.add_marker(pytest.mark.slow)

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
