"""The pages for users lead to each other, and leave the tests to the pages for contributors."""

from __future__ import annotations

import re
import tomllib
from itertools import pairwise
from pathlib import Path

from tests.support.suite.page_files import WAY

DOCS = Path(__file__).parents[2] / "docs"
NOT_FOR_USERS = {"spec", "contributing", "benchmarks.md", "_build"}
PAGES = sorted(page for page in DOCS.rglob("*.md") if page.relative_to(DOCS).parts[0] not in NOT_FOR_USERS)


def test_the_pages_for_users_name_no_test_of_swimring() -> None:
    assert DOCS / "index.md" in PAGES
    assert [page.name for page in PAGES if re.search(r"`(test_\w+`|(pytest )?tests/)", page.read_text())] == []


def test_the_table_of_extras_has_each_extra_with_its_packages() -> None:
    extras = tomllib.loads((DOCS.parent / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    rows = dict(re.findall(r"(?m)^\| `(\w+)` \| .* \| (.*) \|$", (DOCS / "reference" / "extras.md").read_text()))
    assert rows.keys() == extras.keys()
    for name in extras.keys() - {"examples", "test"}:
        assert set(rows[name].split(", ")) == {re.match(r"[\w-]+", one)[0] for one in extras[name]} - {"swimring"}


def test_each_page_of_the_way_leads_to_the_next() -> None:
    for page, following in pairwise(WAY):
        links = re.findall(r"\]\(([^)#]*)\)", page.read_text().rpartition("\n## ")[2])
        assert following in [(page.parent / link).resolve() for link in links]
