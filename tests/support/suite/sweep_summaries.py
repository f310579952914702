"""Summaries of ``--seeds N``, which runs a test once for each seed: the cases of one function count as one sweep."""

from __future__ import annotations

from collections import Counter, defaultdict

import pytest

from swimring.testing import SweepSummary
from swimring.testing.world.runtime.sweep_summary import collected_in


def _function_of(item):
    return item.nodeid.partition("[")[0]


class SweepSummaries:
    """The plugin. With xdist a worker sees only some of the cases, so it checks nothing."""

    def __init__(self):
        self._summaries = defaultdict(SweepSummary)
        self._cases_left = Counter()

    def pytest_collection_finish(self, session):
        seeded = (item for item in session.items if "seed" in getattr(item, "fixturenames", ()))
        self._cases_left.update(map(_function_of, seeded))

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item):
        if (name := _function_of(item)) not in self._cases_left:
            return (yield)
        summary = self._summaries[name]
        summary.add(
            SweepSummary.expecting(one for mark in item.iter_markers("swimring_sometimes") for one in mark.args)
        )
        self._cases_left[name] -= 1
        with collected_in(summary):
            result = yield
        if not self._cases_left[name]:
            summary.check()
        return result

    def pytest_terminal_summary(self, terminalreporter):
        for name, summary in self._summaries.items():
            if summary.faults or summary.situations:
                terminalreporter.write_line("\n    ".join([f"swept {name}: {summary.runs} runs", *summary.lines()]))
