"""Users get the public ways of `swimring.rpc.event_loop` with the next version of Trio, so the tests run them too."""

import subprocess
import sys

import pytest

from tests.support.system.processes import environment

TESTS = "tests/rpc", "tests/node", "tests/simulation/calls/test_isolation.py", "tests/simulation/calls/test_contexts.py"
ONLY_FOR_SPEED = "a_burst_gets_as_many_workers or runs_in_the_task_that_reads"
"""These count the steps and tasks that a worker saves by keeping its scope."""


@pytest.mark.slow
def test_the_quick_tests_of_calls_pass_without_the_short_cuts_through_trio(pytestconfig):
    options = "-q", "-p", "tests.support.suite.unknown_trio", "-p", "no:cacheprovider", "-p", "no:schemathesis"
    command = sys.executable, "-m", "pytest", *options, "-m", "not slow", "-k", f"not ({ONLY_FOR_SPEED})", *TESTS
    done = subprocess.run(
        command, cwd=pytestconfig.rootpath, env=environment(), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
