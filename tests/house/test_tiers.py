"""Which tests README's command, CI and the release check run, and what each says of the others."""

import re
import subprocess
import sys

import pytest

from tests.support.suite.tiers import ROOT, has_no_quick_test

CONFTEST = f"""
import sys
sys.path.insert(0, {str(ROOT)!r})
from tests.support.suite.tiers import Tiers

def pytest_addoption(parser):
    parser.addoption("--skip-after", type=int)

def pytest_configure(config):
    config.pluginmanager.register(Tiers())
"""
OF_EACH_MARK = """
import pytest

def test_plain(): assert False
@pytest.mark.quick
def test_quick(): assert False
@pytest.mark.slow
def test_slow(): assert False
@pytest.mark.release
def test_release(): assert False
"""
LISTING = """
import pytest
from tests.support.suite.tiers import tier_of

class Listing:
    def pytest_collection_finish(self, session):
        for item in session.items:
            print(tier_of(item), item.nodeid)

raise SystemExit(pytest.main(["--collect-only", "-qqq", "-p", "no:cacheprovider"], [Listing()]))
"""
MAY_WAIT_FOR_A_RELEASE = (
    "tests/libraries/",
    "tests/storage/test_mongodb_histories.py::test_histories_are_linearizable",  # these two wait for elections
    "tests/storage/test_mongodb_histories.py::test_repairs_of_torn_records",
    "tests/storage/test_libpq_builds.py",  # it needs other builds of psycopg
    "tests/integration/test_eight_seeds.py",  # further seeds of tests that CI runs
    "tests/simulation/clusters/test_deploy_shapes.py::test_a_deploy_of_any_shape",  # CI has a sample as its own test
    # These take long in real time.
    "tests/compatibility/test_deploy_shapes.py",
    "tests/compatibility/test_mails_in_a_deploy.py",
    "tests/compatibility/test_rolled_access.py",
    "tests/compatibility/test_rolled_secret.py",
    "tests/dashboard/test_rolled_pages.py",
    "tests/integration/test_bulk_job.py::test_no_call_of_the_job_fails",
    "tests/integration/test_large_room.py::test_a_thousand_guests",
    "tests/integration/test_leaving_buyers.py",
    "tests/integration/test_new.py::test_an_exploration_decides_each_trial",
    "tests/integration/test_open_handlers.py::test_a_call_in_the_socket",
    "tests/integration/test_stuck_processes.py::test_by_default_a_blocked_loop",
    "tests/integration/test_stuck_processes.py::test_sigterm_ends_workers_whose_output_is_never_read",
    "tests/integration/test_stuck_processes.py::test_the_timeout_spares_a_long_hand_off",
    "tests/storage/test_due_index.py::test_a_query_for_backlogs_takes_no_longer",  # it has 100,000 keys
    "tests/storage/test_failure_reasons.py::TestMongoDB::test_a_changed_password",
    "tests/storage/test_failure_reasons.py::TestMongoDB::test_a_set_without_a_primary",
    "tests/storage/test_failure_reasons.py::TestMongoDB::test_an_open_transaction",
    "tests/storage/test_failure_reasons.py::TestMongoDB::test_the_lock_of_a_backup",
    "tests/storage/test_failure_reasons.py::test_sqlite_with_an_open_transaction",
    "tests/storage/test_record_tables.py::test_writes_of_open_keys_outlast_a_lock",
)
QUICK = {"ring plain", "ring quick", "simulation quick"}
SLOW = {"ring slow", "simulation plain", "simulation slow"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "failing", "left_out"),
    [
        (["-m", "not slow"], QUICK, ["3 slow", "2 release"]),
        (["-m", "not slow", "-n2"], QUICK, ["3 slow", "2 release"]),
        (["-m", "slow and not release"], SLOW, ["2 release"]),
    ],
    ids=["quick", "quick in workers", "slow"],
)
def test_a_failing_test_either_fails_the_run_or_is_counted_as_left_out(tmp_path, options, failing, left_out):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    for folder in ("ring", "simulation"):
        (tmp_path / "tests" / folder).mkdir(parents=True)
        (tmp_path / "tests" / folder / f"test_{folder}.py").write_text(OF_EACH_MARK)
    (tmp_path / "tests/simulation/test_only_slow.py").write_text("print('has been imported')")
    command = [sys.executable, "-m", "pytest", "-s", *options]
    printed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    assert set(map(" ".join, re.findall(r"FAILED tests/(\w+)/.*::test_(\w+)", printed))) == failing
    assert re.findall(r"(\d+ \w+) tests are left out", printed) == left_out
    assert ("1 further files" in printed) == ("not slow" in options)
    assert ("has been imported" in printed) == ("not slow" not in options)


@pytest.mark.slow
@pytest.mark.parametrize(("end", "shown"), [(1, r"SKIPPED \[4\].*NOT RUN for lack of time"), (2**40, "4 failed")])
def test_a_run_counts_the_tests_for_which_it_has_no_time(tmp_path, end, shown):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_marks.py").write_text(OF_EACH_MARK)
    command = [sys.executable, "-m", "pytest", "-ra", f"--skip-after={end}"]
    assert re.search(shown, subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout)


@pytest.fixture(scope="module")
def tiers():
    """The ids of the tests in each tier."""
    printed = subprocess.check_output([sys.executable, "-c", LISTING], cwd=ROOT, text=True)
    return {tier: re.findall(f"(?m)^{tier} (.*::.*)", printed) for tier in ("quick", "slow", "release")}


def functions_of(tests):
    return {test.partition("[")[0] for test in tests}


def names_of(tests):
    return {function.partition("::")[2] for function in functions_of(tests)}


@pytest.mark.slow
@pytest.mark.xdist_group("tiers")
def test_ci_runs_a_case_of_every_test_function(tiers):
    never_in_ci = functions_of(tiers["release"]) - functions_of(tiers["quick"] + tiers["slow"])
    assert [function for function in never_in_ci if not function.startswith(MAY_WAIT_FOR_A_RELEASE)] == []


@pytest.mark.slow
@pytest.mark.xdist_group("tiers")
def test_the_quick_run_imports_each_file_with_a_quick_test(tiers):
    files = {test.partition("::")[0] for test in tiers["quick"]}
    assert [file for file in files if has_no_quick_test(ROOT / file, file)] == []


@pytest.mark.slow
@pytest.mark.xdist_group("tiers")
def test_ci_runs_the_roll_from_the_previous_release(tiers):
    assert any("test_rolled_recipes" in test for test in tiers["slow"])


@pytest.mark.slow
@pytest.mark.xdist_group("tiers")
def test_the_quick_tests_have_each_package_real_processes_and_the_main_faults(tiers):
    packages = {path.parent.name.removeprefix("_") for path in (ROOT / "swimring").glob("*/__init__.py")}
    assert {test.split("/")[1] for test in tiers["quick"]} >= packages | {"integration"}
    assert names_of(tiers["quick"]) >= {
        "test_crashes_of_as_many_nodes_as_replicas_lose_no_acknowledged_count",
        "test_both_sides_of_a_partition_serve_and_the_later_fence_wins",
        "test_a_power_cut_loses_neither_states_nor_deletions",
    }


@pytest.mark.slow
@pytest.mark.xdist_group("tiers")
def test_each_guarantee_has_a_quick_test_unless_it_needs_a_server(tiers):
    folders = ("tests/compatibility/", "tests/contracts/", "tests/integration/", "tests/storage/")
    with_servers = names_of(test for test in tiers["slow"] if test.startswith(folders))
    quick = names_of(tiers["quick"])
    lines = (ROOT / "tests/ownership/guarantee-tests.md").read_text(encoding="utf-8").splitlines()
    rows = [set(re.findall(r"`(test_\w+)`", line)) for line in lines]
    assert [row for row in rows if row - with_servers and not row & quick] == []


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["examples", "benchmarks"])
def test_an_index_names_each_program(folder):
    named = set(re.findall(r"`(\w+)", (ROOT / folder / "README.md").read_text(encoding="utf-8")))
    programs = {path.stem for path in (ROOT / folder).glob("*.py")}
    packages = {path.parent.name for path in (ROOT / folder).glob("*/*.py")}
    assert (programs | packages) - named == set()
