"""The rules that choose the tests of README's command and of CI, the record behind them, and the release check."""

import re
import subprocess
import sys

import pytest

from tests.release_check import PARTS, run_parts
from tests.support.suite.cost_record import ROOT, Cost, Function, Record, current_digests
from tests.support.suite.tiers import WHOLE_IN_CI, Cases, choose_for_ci, choose_quick, is_unchecked_release

NOXFILE = (ROOT / "noxfile.py").read_text(encoding="utf-8")


def cost(seconds, *, processes=False, digest="same"):
    return Cost(3, seconds, processes, digest)


@pytest.mark.parametrize(
    ("file", "name", "recorded", "quick", "in_ci"),
    [
        ("node/test_a.py", "test_a", cost(0.001), Cases.ALL, Cases.ALL),
        ("node/test_a.py", "test_a", cost(0.2), None, Cases.ALL),
        ("ownership/test_a.py", "test_a", cost(0.2), Cases.ALL, Cases.ALL),
        ("node/test_a.py", "test_a", cost(2), None, Cases.NONE),
        ("node/test_a.py", "test_a", cost(2, digest="older"), None, Cases.ALL),
        ("node/test_a.py", "test_promise", cost(2), Cases.FIRST, Cases.ALL),
        ("node/test_a.py", "test_promise", cost(2, processes=True), None, Cases.ALL),
        ("node/test_a.py", "test_a", cost(2, processes=True), None, Cases.FIRST),
        ("node/test_a.py", "test_a_planted_bug", cost(0.2), None, Cases.NONE),
        ("compatibility/test_a.py", "test_a", cost(2, processes=True), None, Cases.LAST),
        ("compatibility/test_value_bytes.py", "test_a", cost(2, processes=True), None, Cases.ALL),
    ],
)
def test_the_record_decides_which_cases_are_required(file, name, recorded, quick, in_ci):
    function = Function(f"tests/{file}", name)
    assert choose_quick({function: recorded}, {"test_promise"}).get(function) is quick
    assert choose_for_ci({function: recorded}, {function: "same"}, {"test_promise"}, budget=0) == {function: in_ci}


def test_a_test_without_a_record_always_runs():
    new = Function("tests/test_a.py", "test_a")
    assert choose_for_ci({}, {new: "any"}, set(), budget=0) == {new: Cases.ALL}


@pytest.mark.parametrize(("required", "expected"), [(4, {"1", "2", "3"}), (7, {"1", "2"}), (10, set())])
def test_required_tests_displace_the_dearest_of_the_others(required, expected):
    costs = {Function("tests/test_a.py", str(seconds)): cost(seconds) for seconds in (3, 1, 2)}
    costs[Function("tests/test_b.py", "required")] = cost(required, processes=True)
    chosen = choose_for_ci(costs, dict.fromkeys(costs, "same"), set(), budget=10)
    assert {function.name for function in costs if chosen[function] is Cases.FIRST} == {"required", *expected}


def test_the_files_that_ci_runs_whole_exist():
    assert [file for file in WHOLE_IN_CI if not (ROOT / file).exists()] == []


def test_a_digest_changes_with_the_parameters_of_its_own_function(tmp_path):
    (tmp_path / "tests").mkdir()
    found = []
    for parameters in ("1", "1, 2"):
        (tmp_path / "tests/test_a.py").write_text(f"@cases({parameters})\ndef test_a(): ...\ndef test_b(): ...\n")
        found.append(current_digests(tmp_path))
    assert [function.name for function in found[0] if found[0][function] != found[1][function]] == ["test_a"]


MEASURED = """
import subprocess, sys, pytest

def test_child():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.1: pass"])

@pytest.mark.parametrize("case", [1, 2])
def test_plain(case): ...

@pytest.mark.parametrize("case", [1, 2])
def test_failing(case):
    assert case == 1

@pytest.mark.parametrize("case", ["chosen", "omitted"])
def test_partial(case): ...
"""
CONFTEST = f"""
import sys
sys.path.insert(0, {str(ROOT)!r})
from tests.support.suite.cost_record import CostRecorder

def pytest_configure(config):
    config.pluginmanager.register(CostRecorder())
"""


@pytest.mark.slow
def test_workers_record_whole_functions_that_pass_with_their_child_processes(tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_a.py").write_text(MEASURED)
    (tmp_path / "conftest.py").write_text(CONFTEST)
    Record("0.1.0", {Function("tests/test_a.py", "test_removed"): cost(1)}).write(tmp_path / "tests/costs.txt")
    subprocess.run([sys.executable, "-m", "pytest", "-n2", "-k", "not omitted"], cwd=tmp_path, check=False)
    record = Record.read(tmp_path / "tests/costs.txt")
    found = {function.name: (cost.cases, cost.has_processes) for function, cost in record.costs.items()}
    assert found == {"test_child": (1, True), "test_plain": (2, False)}
    assert record.costs["tests/test_a.py", "test_child"].seconds > 0.07
    assert record.version == "0.1.0"


@pytest.mark.parametrize(("version", "refused"), [("0.8.0", False), ("0.9.0.dev0", False), ("0.9.0", True)])
def test_ci_refuses_a_release_without_its_check(version, refused):
    assert is_unchecked_release(version, Record("0.8.0", {})) is refused


def test_the_release_check_resumes_with_the_step_that_has_failed(tmp_path):
    progress = tmp_path / "progress"
    assert run_parts(list(PARTS), progress, lambda step: step != "types") == ["static"]
    repeated = []

    def run(step):
        repeated.append(step)
        return True

    assert run_parts(list(PARTS), progress, run) == []
    assert repeated == ["types"]


@pytest.mark.slow
def test_a_long_step_repeats_only_the_tests_that_have_not_passed_or_have_changed(tmp_path):
    def summary():
        options = "-p", "tests.support.suite.resuming", f"--passed={tmp_path / 'passed'}"
        command = [sys.executable, "-m", "pytest", "-q", "--disable-plugin-autoload", *options, file]
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout.splitlines()[-1]

    file = tmp_path / "test_two.py"
    file.write_text("def test_good(): pass\ndef test_bad(): assert False\n")
    assert "1 failed, 1 passed" in summary()
    assert "1 failed, 1 deselected" in summary()
    file.write_text("def test_good(): pass\ndef test_bad(): pass\n")
    assert "2 passed" in summary()
    assert "1 passed, 1 deselected" in summary()
    assert re.search("FAILED .*test_bad", (tmp_path / "passed").read_text())


def test_the_release_check_has_each_session_that_checks_something():
    sessions = set(re.findall(r"(?m)^@(?:nox\.session|unlisted).*\ndef (\w+)", NOXFILE))
    used = {re.match(r"\w+", step)[0] for steps in PARTS.values() for step in steps}
    others = {"release_check", "constraints", "durations", "pictures", "demo"}  # `release` runs the demo
    assert used == sessions - others


def test_nox_lists_at_most_fifteen_sessions():
    assert 0 < NOXFILE.count("\n@nox.session") <= 15


@pytest.mark.parametrize("folder", ["examples", "benchmarks"])
def test_an_index_names_each_program(folder):
    named = set(re.findall(r"`(\w+)", (ROOT / folder / "README.md").read_text(encoding="utf-8")))
    programs = {path.stem for path in (ROOT / folder).glob("*.py")}
    packages = {path.parent.name for path in (ROOT / folder).glob("*/*.py")}
    assert (programs | packages) - named == set()
