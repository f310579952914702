"""What README's command saves at its start. A failure reads as usual, and other runs save nothing."""

import os
import subprocess
import sys

import pytest

from tests.support.suite.tiers import ROOT

PLUGIN = "tests.support.suite.quick_start"
CONFTEST = f"""
import sys
import pytest
from _pytest.assertion import rewrite
sys.path.insert(0, {str(ROOT)!r})
from tests.support.suite.tiers import Tiers

def pytest_configure(config):
    config.pluginmanager.register(Tiers())
    config.pluginmanager.import_plugin({PLUGIN!r})
    if hasattr(config, "workerinput"):
        def noting(path, config, original=rewrite._rewrite_test):
            with open(f"{{config.workerinput['workerid']}}.log", "a") as log:
                print(path.stem, file=log)
            return original(path, config)
        rewrite._rewrite_test = noting

def pytest_collectstart(collector):  # both workers have done their shares before one imports a file
    if collector.name == "suite":
        mode = "r" if collector.config.workerinput["workerid"] == "gw0" else "w"
        open("meeting", mode).close()  # it blocks until the other end of the FIFO is open
"""
DRAWS_NO_CONSTANT = """
import shop
from hypothesis.internal.conjecture.providers import _get_local_constants

def test_it(): assert "a word of the shop" not in _get_local_constants()
"""


def run_quick_tests(folder, files, *options):
    for name, text in {"pytest.ini": "[pytest]\ntestpaths = suite", **files}.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    command = [sys.executable, "-m", "pytest", "-m", "not slow", *options]
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False).stdout


@pytest.mark.slow
def test_each_worker_rewrites_only_its_share(tmp_path):
    files = {
        "conftest.py": CONFTEST,
        "suite/test_a.py": "def test_a(): assert 1 + 1 == 3",
        "suite/test_b.py": "def test_b(): assert 2 + 2 == 5",
        "suite/test_broken.py": "def test_broken(:",
        "suite/test_slow.py": "import pytest\npytestmark = pytest.mark.slow",
    }
    os.mkfifo(tmp_path / "meeting")
    printed = run_quick_tests(tmp_path, files, "-n2")
    rewritten = [set((tmp_path / f"gw{number}.log").read_text().split()) for number in range(2)]
    assert rewritten == [{"test_a", "test_broken"}, {"test_b", "test_broken"}]
    assert "assert (1 + 1) == 3" in printed
    assert "assert (2 + 2) == 5" in printed
    assert "SyntaxError" in printed


@pytest.mark.slow
@pytest.mark.parametrize(("paths", "result"), [([], "1 passed"), (["suite"], "1 failed")], ids=["all", "chosen"])
def test_hypothesis_reads_the_source_unless_all_quick_tests_run(tmp_path, paths, result):
    pytest.importorskip("hypothesis", minversion="6.140")  # the lowest version that the tests allow reads no source
    files = {
        "conftest.py": f"import sys; sys.path.insert(0, {str(ROOT)!r}); pytest_plugins = {PLUGIN!r}",
        "shop.py": "WORD = 'a word of the shop'",
        "suite/test_it.py": DRAWS_NO_CONSTANT,
    }
    assert result in run_quick_tests(tmp_path, files, *paths)
