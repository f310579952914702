"""The pages for users leave the tests to the pages for contributors."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
NOT_FOR_USERS = {"spec", "contributing", "benchmarks.md", "_build"}
PAGES = sorted(page for page in DOCS.rglob("*.md") if page.relative_to(DOCS).parts[0] not in NOT_FOR_USERS)


def test_the_pages_for_users_name_no_test_of_swimring() -> None:
    assert DOCS / "index.md" in PAGES
    assert [page.name for page in PAGES if re.search(r"`(test_\w+`|(pytest )?tests/)", page.read_text())] == []
