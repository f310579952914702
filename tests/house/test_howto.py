"""Run the code of docs/howto. Each page is a project, and each block a file of it, named in its first line."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.suite.page_files import with_its_tests
from tests.support.suite.pytest_process import run_pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PAGES = sorted(page for page in (ROOT / "docs" / "howto").glob("*.md") if "```python" in page.read_text())
"""The pages with Python code."""
WITH_LIBRARIES = {"debug", "keep-an-agents-chat"}
"""The pages whose code runs in tests/libraries."""
WITHOUT_TESTS = {"live-pages", "open-it-to-browsers"}
"""The pages whose programs tests/dashboard/test_other_programs.py and tests/simulation/advice/test_web.py run."""
WITH_TESTS = [page for page in PAGES if page.stem not in WITH_LIBRARIES | WITHOUT_TESTS]


@pytest.mark.parametrize("page", WITH_TESTS, ids=lambda page: page.stem)
def test_the_tests_on_a_page_pass(page: Path, tmp_path: Path) -> None:
    text = with_its_tests(page)
    blocks = re.findall(r"```python\n# (\w+\.py)\n(.*?)```", text, re.DOTALL)
    assert len(blocks) == text.count("```python\n"), "a block does not say which file it is"
    for name, code in blocks:
        (tmp_path / name).write_text(code)
    status, output = run_pytest(tmp_path, "-W", "error")
    assert status == 0, output


def test_the_web_program_on_its_page_is_the_example() -> None:
    page = (ROOT / "docs" / "howto" / "run-in-a-web-server.md").read_text()
    _docstring, _, code = (ROOT / "examples" / "web_counter.py").read_text().partition('"""\n\n')
    assert f"```python\n# web.py\n{code}```" in page
