"""Each statement of docs/reference/guarantees.md has tests in guarantee-tests.md, and they exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
GUARANTEES = (ROOT / "docs" / "reference" / "guarantees.md").read_text()
TESTS = Path(__file__).with_name("guarantee-tests.md").read_text()


def count_statements(page: str) -> int:
    """Count the points of the lists, and the rows of the tables without their heads."""
    return len(re.findall(r"(?m)^(?:- |\| .*\n(?!\|-))", page))


@pytest.mark.slow
def test_each_named_test_exists_once() -> None:
    tests = "".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    named = re.findall(r"`(test_\w+)`", TESTS)
    assert len(named) >= 30
    assert [name for name in named if tests.count(f"def {name}(") != 1] == []


def test_each_statement_has_a_row_with_its_tests() -> None:
    rows = re.findall(r"(?m)^\| .+? \| `test_", TESTS)
    assert len(rows) >= 35
    # Each of these sections is one statement, and each of its exceptions is another.
    sections = re.findall(r"(?m)^## (Mistakes in your code|Routine events)$", GUARANTEES)
    assert len(rows) == count_statements(GUARANTEES) + len(sections)
