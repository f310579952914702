"""examples/assistant: its chaos test passes, here under one seed."""

import pytest

from tests.support.suite.pytest_process import AS_MODEL, ROOT, run_pytest


@pytest.mark.slow
def test_the_assistant_loses_no_token():
    status, output = run_pytest(ROOT, *AS_MODEL, "examples/assistant", "--swimring-seeds", "1")
    assert (status, "skipped" in output) == (0, False), output
