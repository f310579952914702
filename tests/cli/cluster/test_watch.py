"""The summary of keys with state in ``swimring top``."""

from __future__ import annotations

import re

import pytest

from examples import counter
from swimring.admin.http import sum_gauges
from swimring.admin.inspection.node_reports import read_report
from swimring.cli.cluster.watch import _describe_state, _gauge_rows


def test_the_title_names_the_dead_members_for_which_deleted_keys_wait() -> None:
    state = {
        "a": {"open": 1, "copies": 5, "deleted": 1_200, "missing": ["c"], "memory": [{"size": 50, "bound": 100}]},
        "b": {"open": 0, "copies": 5, "deleted": 800, "missing": [], "memory": [{"size": 10, "bound": 100}]},
        "old": {"open": 0, "copies": 2, "deleted": None, "missing": None, "memory": None},
    }
    keys = "keys: 1 open, 12 copies, 50% of the state memory of a"
    assert _describe_state(state) == f"{keys}, 2,000 marks of deleted keys, which wait up to an hour for c"
    del state["a"]["missing"][0]
    assert _describe_state(state) == keys


def test_the_title_names_the_node_whose_reminders_are_late() -> None:
    numbers = {"open": 0, "copies": 1, "deleted": 0, "missing": [], "memory": None}
    state = {"a": {**numbers, "reminder_delay": 4.0}, "b": {**numbers, "reminder_delay": 61.2}}
    assert _describe_state(state) == "keys: 0 open, 2 copies, a reminder on b has been due for 61 s"
    state["b"]["reminder_delay"] = 0.0
    assert _describe_state(state) == "keys: 0 open, 2 copies"


def test_a_large_gauge_has_all_its_digits() -> None:
    gauges = {"shop": {"kept_bytes": {"a": 12_345_678_900, "b": 1}, "load": {"a": 0.1, "b": 0.2}}}
    assert _gauge_rows(gauges) == [("shop", "12,345,678,901 kept bytes, 0.3 load")]


@pytest.mark.slow
async def test_durable_keys_are_shown_as_open_keys_and_not_as_no_copies(cluster) -> None:
    [one] = await cluster.start(1, counter.app)
    for number in range(40):
        await one.node.call(counter.add, f"k{number}")
    report = one.node.report(["ownership"], {})
    assert _gauge_rows(sum_gauges([read_report(report)])) == [("counter", "40 open durable keys")]
    title = _describe_state({"a": report["ownership"] | {"open": 40}})
    assert re.fullmatch(r"keys: 40 open \(40 durable, in [1-9]\d+ KiB\), 0% of the state memory of a", title)
