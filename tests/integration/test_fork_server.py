"""A process of the fork server stands in for a new interpreter."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.system.fork_server import forking, without_shell
from tests.support.system.processes import environment

pytestmark = pytest.mark.skipif(sys.platform != "linux" or bool(os.getenv("NEW_INTERPRETERS")), reason="nothing forks")

PROBE = """
import atexit, json, os, signal, sys

facts = [
    sys.argv, sys.path, sys.stdin.read(), os.getcwd(), os.environ["WORD"], os.getppid(), os.getsid(0) == os.getpid(),
    sorted(os.listdir("/proc/self/fd")), [signal.getsignal(number) for number in signal.Signals],
    signal.pthread_sigmask(signal.SIG_BLOCK, ()), sys.stdout, sys.stdout.line_buffering, sys.stdout.write_through,
]
atexit.register(print, json.dumps(["swimring" in sys.modules, facts], default=repr))
sys.exit(7)
"""


def probe(folder, **variables):
    """Return whether the process was a fork, and what it knows about itself."""
    (script := folder / "examples/probe.py").parent.mkdir(exist_ok=True)
    script.write_text(PROBE)
    options = {"cwd": folder, "env": environment() | {"WORD": "tea"} | variables, "start_new_session": True}
    done = subprocess.run([sys.executable, script, "one"], input=b"typed", capture_output=True, check=False, **options)
    assert (done.returncode, done.stderr) == (7, b"")
    return json.loads(done.stdout)


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_a_fork_begins_and_ends_as_a_new_interpreter(tmp_path, unbuffered):
    with forking(enabled=False):
        is_fork, facts = probe(tmp_path, PYTHONUNBUFFERED=unbuffered)
    assert not is_fork
    assert probe(tmp_path, PYTHONUNBUFFERED=unbuffered) == [True, facts]


@pytest.mark.parametrize("file", ["swimring/__init__.py", "trio.py", "sitecustomize.py"])
def test_other_modules_need_a_new_interpreter(tmp_path, file):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    is_fork, _ = probe(tmp_path, PYTHONPATH=str(tmp_path))
    assert not is_fork


def test_another_hash_seed_needs_a_new_interpreter(tmp_path):
    is_fork, _ = probe(tmp_path, PYTHONHASHSEED="4711")
    assert not is_fork


def test_a_line_keeps_its_shell_unless_it_is_only_words():
    assert without_shell("""swimring call a b 'c={"d": 1}'""")[1:] == ["call", "a", "b", 'c={"d": 1}']
    for line in "swimring drain $NAME", "swimring members > file", "swimring ring | head", "curl localhost":
        assert without_shell(line) is None
