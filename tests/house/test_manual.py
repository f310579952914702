"""The pages for users stay short enough to be read, and leave the tests to the pages for contributors."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
NOT_FOR_USERS = {"spec", "contributing", "benchmarks.md", "_build"}
PAGES = sorted(page for page in DOCS.rglob("*.md") if page.relative_to(DOCS).parts[0] not in NOT_FOR_USERS)


def test_the_pages_for_users_have_fewer_than_42_000_words_together() -> None:
    assert DOCS / "concepts" / "state.md" in PAGES
    words = sum(len(page.read_text().split()) for page in PAGES)
    assert words < 42_000, "cut what stands twice, or move details of a protocol to docs/spec"


def test_the_pages_for_users_name_no_test_of_swimring() -> None:
    assert [page.name for page in PAGES if re.search(r"`(test_\w+`|(pytest )?tests/)", page.read_text())] == []
