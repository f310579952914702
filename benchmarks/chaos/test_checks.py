"""The checks of the chaos runs, and their comparison with casty."""

from __future__ import annotations

import random
from itertools import islice
from typing import TYPE_CHECKING

import pytest

from benchmarks.chaos.call_records import Book, arrivals
from benchmarks.chaos.casty_comparison import Casty, beside
from benchmarks.chaos.durable import find_violations
from benchmarks.chaos.scenarios import Found, Plan
from benchmarks.rpc.installation import pip_install

if TYPE_CHECKING:
    from pathlib import Path


def test_a_failed_installation_of_a_peer_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    python = tmp_path / "python"
    python.write_text("#!/bin/sh\necho ERROR: no peer here >&2\nexit 1\n")
    python.chmod(0o755)
    monkeypatch.setattr("sys.executable", str(python))
    assert pip_install(no_such_peer="no-such-peer") == "ERROR: no peer here"
    assert pip_install(trio="trio") is None


@pytest.mark.trio
async def test_without_casty_only_swimring_is_measured() -> None:
    async def ours(plan: Plan) -> Found:
        return Found(name="kill", figures={"kills": plan.victims})

    found = await beside(ours, Casty(missing="it rains"), Plan(victims=2))
    assert found.figures == {"kills": 2}
    assert found.beside == {"said": ["casty is not measured: it rains"]}
    assert found.broken == []


def test_the_same_seed_makes_the_same_calls() -> None:
    first, second = (list(islice(arrivals(random.Random(7), 100, 50.0, 0.5), 200)) for _ in range(2))
    assert first == second
    assert 60 < sum(idempotent for _, _, idempotent in first) < 140


def test_a_counter_lies_between_acknowledged_and_possibly_executed_calls() -> None:
    book = Book()
    book.began["k"], book.acknowledged["k"] = 5, 3
    book.fail("k", "Unavailable maybe")
    book.fail("k", "late")
    assert [book.complaint("k", value) is None for value in range(2, 7)] == [
        False,
        True,
        True,
        True,
        False,
    ]
    assert book.complaint("k", 6) == "k: 6, not 3 to 5"
    book.fail("k", "Unavailable refused")
    assert (book.maybe["k"], book.refused["k"]) == (2, 1)


@pytest.mark.parametrize(
    ("answers", "final", "violation"),
    [((1, 2), 2, None), ((1, 1), 1, "missing"), ((1, 3), 3, "doubled"), ((2, 1), 2, "stale")],
)
def test_the_check_of_durable_keys_finds_each_violation(answers, final, violation) -> None:
    calls = [{"key": "k", "adds": True, "began": at, "ended": at + 0.5, "value": one} for at, one in enumerate(answers)]
    assert ["not linearizable" in one for one in find_violations(calls, {"k": final})] == [True] * bool(violation)
