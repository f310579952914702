"""The release check leaves out only what has passed."""

import os
import re
import subprocess
import sys

import pytest

from tests.release_check import (
    CI,
    FULL_SIZE,
    PARTS,
    Progress,
    commits_of_parts,
    is_unchecked_release,
    report_doubts,
    run_parts,
)
from tests.support.releases.unchanged_tests import Checkout, unchanged_tests
from tests.support.suite import passed_tests
from tests.support.suite.passed_tests import RECORD, SKIP, Result, append_results, read_results
from tests.support.suite.tiers import ROOT

pytestmark = pytest.mark.slow

PROJECT = {
    ".gitignore": ".nox",
    "swimring/node.py": "",
    "docs/page.md": "A page.",
    "tests/conftest.py": "@pytest.fixture\ndef server(port): return 'up'\n@pytest.fixture\ndef port(): return 80",
    "tests/prices.py": "TAX = 19\ndef gross(): return TAX\ndef unused(): return 'spare'",
    "tests/program.py": "print('hello')",
    "tests/rows/first.json": "[7]",
    "tests/test_shop.py": """
from .prices import gross
app = Service("shop")
keys = app.own_keys(int, replicas=0)
SIZES = [1, 2]
@app.on("buy")
def buy(): pass
def test_text(): assert 'same'  # a comment
@pytest.mark.parametrize("size", SIZES)
def test_parameter(size): pass
def test_fixture(server): pass
def test_support(): gross()
def test_data(): Path(__file__).with_name("rows")
def test_page(): ROOT / "docs" / name
def test_process(): run("python -m tests.program")
""",
}
TESTS = {"text", "parameter[1]", "fixture", "support", "data", "page", "process"}


def commit(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    settings = "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"
    for command in ["init"], ["add", "."], ["commit", "-m", "Change files"]:
        subprocess.run(["git", *settings, *command], cwd=root, check=True, capture_output=True)
    return root


def steps_that_run(progress):
    steps = []
    assert run_parts(list(PARTS), progress, lambda step: steps.append(step) or True) == []
    return steps


@pytest.mark.parametrize(("version", "refused"), [("0.8.0", False), ("0.9.0.dev0", False), ("0.9.0", True)])
def test_ci_refuses_a_release_without_its_check(version, refused):
    assert is_unchecked_release(version, "0.8.0") is refused


def test_the_release_check_resumes_with_the_step_that_has_failed(tmp_path):
    progress = Progress(commit(tmp_path, PROJECT), "1.0")
    assert run_parts(list(PARTS), progress, lambda step: step != "lowest") == ["dependencies"]
    assert steps_that_run(progress) == ["lowest"]


def test_a_late_mend_repeats_ci_and_the_chosen_parts_and_each_part_names_its_commit(tmp_path):
    first = Progress(commit(tmp_path, PROJECT), "1.0")
    steps_that_run(first)
    assert steps_that_run(Progress(commit(tmp_path, {"docs/page.md": "Reworded."}), "1.0")) == []
    mended = Progress(commit(tmp_path, {"swimring/node.py": "pass"}), "1.0")
    mended.forget("planted")
    assert steps_that_run(mended) == [CI, "planted"]
    expected = {name: [mended.commit if name in {"ci", "planted"} else first.commit] for name in PARTS}
    assert commits_of_parts(mended) == expected


def test_a_later_change_of_a_fixture_is_reported_and_a_repeated_step_runs_its_tests_anew(tmp_path, capsys):
    first = Progress(commit(tmp_path, PROJECT), "1.0")
    steps_that_run(first)
    first.record_of("tests").touch()
    later = Progress(commit(tmp_path, {"tests/conftest.py": ""}), "1.0")
    report_doubts(later)
    assert re.search(r"--again servers.*tests/conftest\.py", capsys.readouterr().out)
    step = PARTS["servers"][0]
    assert later.variables_for(step)[SKIP] == str(first.record_of("tests"))
    later.forget(step)
    later.record_of("tests").touch()
    assert later.variables_for(step)[SKIP] == str(later.record_of("tests"))


def test_a_run_of_ci_counts_only_for_its_committed_package(tmp_path):
    progress = Progress(commit(tmp_path, PROJECT), "1.0")
    records = tmp_path / ".nox" / progress.commit
    records.mkdir()
    results = [Result(seconds=1, has_passed=True, test="test_text", file_digest=0)]
    append_results(records / "tests.jsonl", results)
    (tmp_path / "swimring/new.py").touch()
    progress.add_run_of_ci(records)
    assert progress.commit_of(CI) is None

    (tmp_path / "swimring/new.py").unlink()
    (records / "uncommitted").touch()
    progress.add_run_of_ci(records)
    assert progress.commit_of(CI) is None

    (records / "uncommitted").unlink()
    progress.add_run_of_ci(records)
    assert CI not in steps_that_run(progress)
    assert read_results([progress.variables_for("simulate")[SKIP]]) == results
    assert progress.variables_for("lowest")[SKIP] == ""
    assert SKIP not in progress.variables_for(FULL_SIZE)
    assert Progress(commit(tmp_path, {"swimring/new.py": ""}), "1.0").variables_for("simulate")[SKIP] == ""


def test_a_long_step_repeats_only_the_tests_that_have_not_passed_or_have_changed(tmp_path):
    def summary():
        command = [sys.executable, "-m", "pytest", "-q", "--disable-plugin-autoload", "-p", passed_tests.__name__, file]
        variables = os.environ | {RECORD: str(record), SKIP: str(record)}
        done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)
        return done.stdout.splitlines()[-1]

    record = tmp_path / "record"
    record.touch()
    file = tmp_path / "test_two.py"
    file.write_text("def test_good(): pass\ndef test_bad(): assert False\n")
    assert "1 failed, 1 passed" in summary()
    assert "1 failed, 1 deselected" in summary()
    file.write_text("def test_good(): pass\ndef test_bad(): pass\n")
    assert "2 passed" in summary()
    assert "1 passed, 1 deselected" in summary()
    assert {result.test.split("::")[1] for result in read_results([record]) if not result.has_passed} == {"test_bad"}


@pytest.mark.parametrize(
    ("old", "new", "changed"),
    [
        ("a comment", "another comment", set()),
        ("def test_text", "@pytest.mark.slow\ndef test_text", set()),
        ("spare", "other", set()),
        ("same", "other", {"text"}),
        ("[1, 2]", "[1.0, 2]", {"parameter[1]"}),
        ("80", "81", {"fixture"}),
        ("SIZES =", "@pytest.fixture\ndef port(): return 1\nSIZES =", TESTS),
        ("19", "20", {"support"}),
        ("[7]", "[8]", {"data"}),
        ("A page", "Another page", {"page"}),
        ("hello", "bye", {"process"}),
        ('"buy"', '"sell"', TESTS),
        ("own_keys(int, replicas=0)", "own_keys(str, replicas=0)", TESTS),
        ("fixture\ndef port", "fixture(autouse=True)\ndef port", TESTS),
    ],
)
def test_a_released_test_runs_again_if_something_that_it_uses_has_changed(tmp_path, old, new, changed):
    released = Checkout(commit(tmp_path / "released", PROJECT))
    today = Checkout(commit(tmp_path / "today", {name: text.replace(old, new) for name, text in PROJECT.items()}))
    ids = {f"tests/test_shop.py::test_{name}": name for name in TESTS}
    assert {ids[test] for test in unchanged_tests(ids, released, today)} == TESTS - changed


@pytest.mark.parametrize(
    ("path", "uses_shop"),
    [
        ('ROOT / "examples" / "pad"', False),
        ('ROOT / "examples" / "shop"', True),
        ('ROOT / "examples" / name', True),
        ('ROOT / "examples" / "pad" / ".."', True),
        ('folder / "copy" / "examples" / "shop"', True),
    ],
)
def test_a_path_in_several_parts_does_not_use_all_of_its_first_folder(tmp_path, path, uses_shop):
    files = {"tests/test_one.py": f"def test_run(): run({path})", "examples/pad/web.py": ""}
    released = Checkout(commit(tmp_path / "released", files | {"examples/shop/web.py": "PRICE = 1"}))
    today = Checkout(commit(tmp_path / "today", files | {"examples/shop/web.py": "PRICE = 2"}))
    is_unchanged = bool(unchanged_tests(["tests/test_one.py::test_run"], released, today))
    assert is_unchanged != uses_shop


def test_ci_or_the_release_check_has_each_session_that_checks_something():
    sessions = set(re.findall(r"(?m)^@nox\.session.*\ndef (\w+)", (ROOT / "noxfile.py").read_text()))
    in_parts = {re.match(r"\w+", step)[0] for steps in PARTS.values() for step in steps if step != CI}
    in_ci = set(" ".join(re.findall(r'"\$nox" .*-s "?([\w ]+)', (ROOT / CI).read_text())).split())
    others = {"release_check", "constraints", "pictures", "demo"}  # `release` runs the demo
    assert in_parts | in_ci == sessions - others
