"""The tests on the pages that need other libraries do not depend on one schedule."""

import pytest

from tests.support.suite.installed_libraries import needs
from tests.support.suite.page_files import DOCS, blocks_of, edit, with_its_tests
from tests.support.suite.pytest_process import assert_passes_under_eight_seeds

pytestmark = [pytest.mark.release, needs("sentry_sdk"), needs("pydantic_ai")]


@pytest.mark.parametrize("page", ["debug.md", "keep-an-agents-chat.md"])
def test_the_tests_of_a_page_pass(page, tmp_path):
    for kind, block in blocks_of(with_its_tests(DOCS / "howto" / page)):
        edit(tmp_path, kind, block)
    assert_passes_under_eight_seeds(tmp_path)
