"""Six programs with a planted bug, each from a seed that shows it. benchmarks/chaos/planted searches from seed 0."""

import shutil

import pytest

from swimring.testing.pytest_plugin import failed_runs
from tests.support.suite.hanging import HANGS
from tests.support.suite.pytest_process import ENVIRONMENT, ROOT
from tests.support.suite.reduction_reports import Report

pytestmark = pytest.mark.slow

pytest_plugins = ["pytester"]

SEEDS = {
    "two_lease_holders": 4,
    "mistaken_reply": 0,
    "lost_wake_up": 2,
    "lost_write": 17,
    "lost_update": 7,
    "stale_read": 1,
}
"""Another version of Python, Trio or swimring may be another schedule. The tests then go on to later seeds."""


@pytest.fixture
def program(name, pytester, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", ENVIRONMENT["PYTHONPATH"])
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # the processes start sooner
    monkeypatch.setattr(failed_runs, "_BUDGET", HANGS)  # a busy machine must not cut a reduction short
    return shutil.copy(ROOT / "benchmarks" / "chaos" / "planted" / f"{name}.py", pytester.path / "test_it.py")


@pytest.fixture
def run(program, pytester):
    def run(form, seed, *options):
        options = "-k", f"[{form}]", "--swimring-processes=1", *options
        options += () if seed is None else (f"--swimring-seed={seed}",)
        return str(pytester.runpytest_inprocess("-pswimring.testing.plugin", *options).stdout)

    return run


def first_failure(run, name):
    outputs = ((seed, run("planted", seed, "--swimring-no-shrink")) for seed in range(SEEDS[name], SEEDS[name] + 200))
    return next((seed, output) for seed, output in outputs if "1 failed" in output)


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("two_lease_holders", "assert 2 <= 1"),
        ("mistaken_reply", "** 2)"),
        ("lost_wake_up", "<SimProcess office, running>"),
        ("lost_write", "== []"),
        ("lost_update", "NotLinearizable"),
        ("stale_read", "NotLinearizable"),
    ],
)
def test_a_seed_that_shows_the_bug_passes_with_the_mended_program(run, name, error):
    seed, output = first_failure(run, name)
    assert any(line.startswith("E ") and error in line for line in output.splitlines())
    assert "1 passed" in run("mended", seed)


@pytest.mark.parametrize("name", ["mistaken_reply", "lost_wake_up"])
def test_the_bug_of_a_trio_program_is_reduced_to_lines_that_repeat_it(run, program, name):
    seed, _ = first_failure(run, name)
    report = Report.read(run("planted", seed))
    assert 1 <= report.steps <= 3
    assert ("swimring_order" in report.text) == (name == "lost_wake_up")
    program.write_text(report.paste(program.read_text()))
    assert report.is_repeated_by(run("planted", None))
    assert "1 passed" in run("mended", seed)
