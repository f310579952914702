"""The tests that users copy from the manual, the examples and the templates do not depend on one schedule."""

import re

import pytest

from tests.support.suite.page_files import DOCS, WAY, blocks_of, edit, project_before, with_its_tests
from tests.support.suite.pytest_process import ROOT, assert_passes_under_eight_seeds
from tests.support.system.processes import swimring

pytestmark = pytest.mark.release

WITH_LIBRARIES = {"debug", "keep-an-agents-chat"}
"""The pages whose tests run in tests/libraries."""
PAGES = [
    page
    for page in [ROOT / "README.md", *sorted(DOCS.rglob("*.md"))]
    if "```python\n# test_" in with_its_tests(page) and page.stem not in WITH_LIBRARIES
]
EXAMPLES = sorted({file.parent for file in (ROOT / "examples").rglob("test_*.py")})
TEMPLATES = sorted(file.parent.name for file in (ROOT / "swimring/cli/templates").glob("*/test_app.py.in"))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
async def test_the_tests_of_a_page_pass(page, tmp_path):
    text = with_its_tests(page)
    folder = await project_before(page, tmp_path) if page in WAY else tmp_path
    for name in "examples", "site":  # some pages have files there
        (folder / name).mkdir()
    for kind, block in blocks_of(text):
        edit(folder, kind, block)
    for module, service, file in re.findall(r"\$ swimring contract write (\w+):(\w+) > (\S+)", text):
        _, contract, _ = await swimring("contract", "write", f"{folder / module}.py:{service}")
        (folder / file).write_text(contract)
    assert_passes_under_eight_seeds(folder, *re.findall(r"(?m)^# (test_\w+\.py)$", text))


@pytest.mark.parametrize("folder", EXAMPLES, ids=lambda folder: folder.name)
def test_the_tests_of_an_example_pass(folder):
    assert_passes_under_eight_seeds(folder, *sorted(file.name for file in folder.glob("test_*.py")))


@pytest.mark.parametrize("template", TEMPLATES)
async def test_the_tests_of_a_template_pass(template, tmp_path):
    await swimring("new", str(tmp_path / "project"), "--template", template)
    assert_passes_under_eight_seeds(tmp_path / "project")
