"""Links between pages lead somewhere, and the files and sessions that pages name exist."""

from __future__ import annotations

import pkgutil
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted(path for path in (ROOT / "docs").rglob("*.md") if "_build" not in path.parts)]
PAGES += [ROOT / "tests" / "README.md", ROOT / "tests" / "ownership" / "guarantee-tests.md"]


def page_name(page: Path) -> str:
    return str(page.relative_to(ROOT))


def anchors_of(page: Path) -> set[str]:
    """The anchors of the headings of a page, as GitHub and MyST make them."""
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=page_name)
def test_links_of_a_page_lead_to_a_file_and_a_heading(page: Path) -> None:
    broken = []
    for link in re.findall(r'\]\((?!https?:)([^)\s]+)(?: ".*?")?\)', page.read_text()):
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if anchor.startswith("swimring.") and target.exists():
            pkgutil.resolve_name(anchor)  # the build of the manual checks that this page has the name
        elif not target.exists() or (anchor and anchor not in anchors_of(target)):
            broken.append(link)
    assert broken == []


@pytest.mark.parametrize("page", PAGES, ids=page_name)
def test_a_page_has_no_markup_that_only_sphinx_shows(page: Path) -> None:
    text = page.read_text()
    allowed = {"internal-limits", "metrics-table", "log-events", "include", "toctree"}
    if page.parent.name == "api":
        allowed.add("eval-rst")
    assert set(re.findall(r"(?:```|:::)\{([\w-]+)\}", text)) <= allowed
    assert re.findall(r"\{(?:term|doc|ref|py:\w+)\}`.*?`", text) == []
    assert all(":hidden:" in table for table in re.findall(r"(?s)```\{toctree\}.*?```", text))


@pytest.mark.parametrize("page", PAGES, ids=page_name)
def test_files_that_a_page_names_exist(page: Path) -> None:
    named = re.findall(r"`((?:swimring|tests|benchmarks|examples|docs)/[\w./@-]+)`", page.read_text())
    assert [path for path in named if not (ROOT / path).exists()] == []


def test_files_that_the_map_of_a_package_names_exist() -> None:
    named = [
        (module.parent if path.startswith("./") else ROOT) / path
        for module in ROOT.glob("swimring/**/__init__.py")
        for path in re.findall(r"`((?:\.|swimring|tests|examples|docs)/[\w./-]+)`", module.read_text())
    ]
    assert len(named) >= 100
    assert [path for path in named if not path.exists()] == []


def test_sessions_that_pages_name_exist() -> None:
    sessions = set(re.findall(r"^@nox\.session.*\ndef (\w+)", (ROOT / "noxfile.py").read_text(), re.MULTILINE))
    named = {name for page in PAGES for name in re.findall(r"nox -s (\w+)", page.read_text())}
    assert named <= sessions


def test_names_that_pages_import_exist() -> None:
    lines = {
        line
        for page in PAGES
        for line in re.findall(r"^ *(from swimring[\w.]* import [\w, ]+)", page.read_text(), re.MULTILINE)
    }
    assert len(lines) >= 10
    for line in sorted(lines):
        exec(line, {})


def test_parts_of_modules_that_pages_mention_exist() -> None:
    modules = {path.stem for path in (ROOT / "swimring").iterdir()}
    mentioned = {match for page in PAGES for match in re.findall(r"`(swimring\.(\w+)\.[\w.]+)`", page.read_text())}
    names = sorted(name for name, module in mentioned if module in modules)
    assert names
    for name in names:
        pkgutil.resolve_name(name)
