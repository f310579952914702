"""``swimring run`` as process 1 of a container, for which Linux drops each signal that has no handler."""

import os
import shutil
import signal
import subprocess
import sys

import pytest

from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment

CONTAINER = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child"]
SLOW_IMPORT = """
import hashlib, multiprocessing, os, sys

child = multiprocessing.get_context("fork").Process(target=hashlib.pbkdf2_hmac, args=("sha256", b"a", b"b", 10**8))
child.start()
child.terminate()
child.join()
print(os.getpid(), os.readlink("/proc/self"), child.exitcode, flush=True)
sys.stdin.read()
"""


def test_sigterm_ends_a_node_that_imports_its_program_and_a_child_that_it_has_forked(tmp_path):
    if not shutil.which("unshare") or subprocess.run([*CONTAINER, "true"], check=False).returncode:
        pytest.skip("needs a namespace for process ids")
    (tmp_path / "slow.py").write_text(SLOW_IMPORT)
    command = [*CONTAINER, sys.executable, "-m", "swimring", "run", "slow:app"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=tmp_path, env=environment(), **pipes) as container:
        id_inside, id_outside, status_of_child = map(int, container.stdout.readline().split())
        assert (id_inside, status_of_child) == (1, -signal.SIGTERM)
        os.kill(id_outside, signal.SIGTERM)
        container.stdin.close()
        assert container.wait(HANGS) == 128 + signal.SIGTERM
