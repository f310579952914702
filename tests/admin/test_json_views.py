"""Rings for drawing, and sums of node reports."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

import pytest

from swimring.admin.http import sum_handlers
from swimring.admin.http.json_views import SHOWN_ARCS, ring_arcs
from swimring.admin.http.traffic_rows import TrafficRows
from swimring.admin.inspection.node_reports import read_report
from swimring.observe.handler_stats import bucket_of
from swimring.ring import CIRCLE, HashRing, ring_seed


def ring_of(nodes: int, points: int = 128) -> HashRing:
    return HashRing.build({f"n{number:03}": 1.0 for number in range(nodes)}, seed=ring_seed("test"), points=points)


def owner_drawn(data: dict[str, Any], at: float) -> str:
    number = [owner for start, owner in data["arcs"] if start <= at][-1]
    return str(data["nodes"][number])


def test_the_arcs_for_drawing_have_the_owner_of_every_key() -> None:
    ring, data = ring_of(5), ring_arcs(ring_of(5))
    assert data["arcs"][0][0] == 0
    assert all(before[1] != after[1] for before, after in zip(data["arcs"], data["arcs"][1:], strict=False))
    for number in range(500):
        assert owner_drawn(data, ring.position(f"k{number}") / CIRCLE) == ring.lookup(f"k{number}")


@pytest.mark.slow
def test_a_ring_with_many_ranges_is_sampled() -> None:
    ring, data = ring_of(60), ring_arcs(ring_of(60))
    assert len(list(ring.ranges())) > SHOWN_ARCS >= len(data["arcs"])
    for number in range(0, SHOWN_ARCS, 7):
        at = (2 * number + 1) / (2 * SHOWN_ARCS)
        assert owner_drawn(data, at) == ring.owner_at(int(at * CIRCLE))


def test_an_empty_ring_can_be_drawn() -> None:
    data = ring_arcs(ring_of(0))
    assert (data["nodes"], data["arcs"], data["share"]) == ([], [], {})


def row(cmd: str, rate: float, seconds: float, count: int) -> dict[str, Any]:
    return {
        "ns": "shop", "cmd": cmd, "rate": rate, "handled": count, "failed": 1, "cancelled": 0, "calls": 0, "retried": 2,
        "given_up": 0, "history": [0, count], "buckets": [[bucket_of(seconds), count]],
    }  # fmt: skip


def handlers_of(answers):
    return [asdict(total) for total in sum_handlers(map(read_report, answers))]


def test_percentiles_cover_the_calls_of_all_nodes() -> None:
    data: list[dict[str, Any]] = [
        {"name": "a", "traffic": [row("add", 9.0, 0.001, 990)]},
        {"name": "b", "traffic": [row("add", 1.0, 1.0, 10), row("pay", 0.1, 0.5, 1)]},
        {"name": "c", "error": "it is gone"},
    ]
    add, pay = handlers_of(data)
    assert (add["cmd"], add["rate"], add["handled"], add["failed"], add["retried"]) == ("add", 10.0, 1000, 2, 4)
    assert add["on"] == {"a": 9.0, "b": 1.0}
    assert add["history"] == [0, 1000]
    assert add["p50"] == pytest.approx(0.001, rel=0.1)
    assert add["p99"] == pytest.approx(0.001, rel=0.1)  # only one call in a hundred was slow
    assert pay["p50"] == pytest.approx(0.5, rel=0.1)


def test_a_call_that_times_out_is_one_failure_whichever_side_reports_it() -> None:
    handled = row("add", 1.0, 1.0, 10) | {"failed": 4, "timed_out": 3}
    for reported_by_callers, failed in [(0, 4), (3, 4), (5, 6)]:
        made = row("add", 0.0, 1.0, 0) | {"failed": 0, "calls_timed_out": reported_by_callers}
        (add,) = handlers_of([{"name": "a", "traffic": [handled]}, {"name": "b", "traffic": [made]}])
        assert (add["failed"], add["timed_out"]) == (failed, failed - 1)


def test_errors_are_summed_by_class_up_to_a_bound_and_also_beside_a_node_that_reports_none():
    traffic = TrafficRows(lambda: 0.0)
    for outcome in "ok", "cancelled", *"ABCDEFGA":
        traffic.handler_finished("shop", "add", None, outcome, 0.1)
    old = row("add", 1.0, 1.0, 10)
    new = old | {"error_classes": traffic.error_classes("shop", "add")}
    (add,) = handlers_of([{"name": "a", "traffic": [one]} for one in (old, new, new)])
    assert add["error_classes"] == {"A": 4, "other": 4, "B": 2, "C": 2, "D": 2, "E": 2}
