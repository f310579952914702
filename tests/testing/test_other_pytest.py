"""The plugin under a copy of pytest in which private names were changed, as any release of pytest may do."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import _pytest
import pytest

from tests.support.suite.pytest_process import ENVIRONMENT

pytestmark = pytest.mark.slow

TESTS = """
import pytest

@pytest.fixture
async def nodes(cluster):
    return cluster.nodes

async def test_ours(nodes):
    assert not nodes

class TestOfAnotherProject:
    @pytest.fixture
    def cluster(self):
        return "of Redis"

    def test_theirs(self, cluster, tmp_path):
        assert cluster == "of Redis"
"""
OPTIONAL = "runtestprotocol|_initrequest|_report_sections|_pyfuncitem|_must_rewrite|rewrite_hook|_ensure_unconfigure"


@pytest.mark.parametrize(
    ("renamed", "option", "is_needed"),
    [
        (OPTIONAL, "--swimring-seed=1", False),
        ("runtestprotocol", "--swimring-seeds=2", True),
        ("_initrequest", "--swimring-twice", True),
        ("_fixtureinfo", "-q", True),
        ("cached_result", "-q", True),
    ],
)
def test_a_cluster_works_or_fails_with_one_line_and_other_tests_run(tmp_path, renamed, option, is_needed):
    copy = shutil.copytree(Path(_pytest.__file__).parent, tmp_path / "_pytest")
    for file in copy.rglob("*.py"):
        source, changes = re.subn(rf"\b({renamed})\b", r"\1_renamed", file.read_text(encoding="utf-8"))
        if changes:
            file.write_text(source, encoding="utf-8")
    (tmp_path / "test_it.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-pswimring.testing.plugin", "test_it.py", option]
    environment = {**ENVIRONMENT, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONHASHSEED": ""}
    output = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False).stdout
    if is_needed:
        assert "1 passed, 1 error" in output, output
        assert f"\nswimring needs `{renamed}`, which pytest {pytest.__version__} lacks" in output
    else:
        assert "2 passed" in output, output
