"""Each statement of docs/reference/guarantees.md has tests in guarantee-tests.md, and they exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
GUARANTEES = (ROOT / "docs" / "reference" / "guarantees.md").read_text()
TESTS = Path(__file__).with_name("guarantee-tests.md").read_text()


def statements() -> list[str]:
    """Return the first cell of each row and the bold beginning of each point; a point without one is returned whole."""
    # The table of mistakes is one statement. Its own test compares each row.
    page = re.sub(r"^## (Mistakes in your code).*?(?=^## )", r"- \1\n", GUARANTEES, flags=re.MULTILINE | re.DOTALL)
    found = re.findall(r"^\| (?!event \|)(.+?) \||^- \*\*(.+?)\*\*|^- (.+)", page, re.MULTILINE)
    return ["".join(groups) for groups in found]


@pytest.mark.slow
def test_each_named_test_exists_once() -> None:
    tests = "".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    named = re.findall(r"`(test_\w+)`", TESTS)
    assert len(named) >= 30
    assert [name for name in named if tests.count(f"def {name}(") != 1] == []


def test_each_statement_has_a_row_with_its_tests() -> None:
    assert len(statements()) >= 35
    assert sorted(re.findall(r"^\| (.+?) \| `test_", TESTS, re.MULTILINE)) == sorted(statements())
