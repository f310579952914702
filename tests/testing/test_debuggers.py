"""A simulated test can stop in a debugger, and then passes as it would without."""

import contextlib
import io
import itertools
import json
import pdb
import shutil
import subprocess
import sys
import threading
from importlib.util import find_spec
from pathlib import Path

import pytest
import trio

from swimring.testing import allow, run_simulation
from swimring.testing.world.runtime import threads
from swimring.testing.world.runtime.call_sites import Origin, origin_of

PROGRAM = """\
def in_thread(place):
    return place
async def in_task(place):
    await trio.to_thread.run_sync(in_thread, "thread")
import trio
from swimring.testing import run_simulation
run_simulation(in_task, "task", seed=0)
"""


class Editor:
    """A client of the Debug Adapter Protocol."""

    def __init__(self, adapter):
        self._adapter = adapter
        self._numbers = itertools.count(1)
        self._unread = {}

    def send(self, command, **arguments):
        request = {"type": "request", "seq": next(self._numbers), "command": command, "arguments": arguments}
        body = json.dumps(request).encode()
        self._adapter.stdin.write(b"Content-Length: %d\r\n\r\n%b" % (len(body), body))
        self._adapter.stdin.flush()

    def wait_for(self, name):
        while name not in self._unread:
            assert "exited" not in self._unread, self._unread
            length = int(self._adapter.stdout.readline().split()[1])
            message = json.loads(self._adapter.stdout.read(len(b"\r\n") + length))
            self._unread[message.get("event", message.get("command"))] = message.get("body")
        return self._unread.pop(name)

    def ask(self, command, **arguments):
        self.send(command, **arguments)
        return self.wait_for(command)

    def evaluate_at_next_stop(self, expression):
        thread = self.wait_for("stopped")["threadId"]
        frame = self.ask("stackTrace", threadId=thread)["stackFrames"][0]
        value = self.ask("evaluate", expression=expression, frameId=frame["id"], context="repl")["result"]
        self.ask("continue", threadId=thread)
        return value


@pytest.mark.slow
def test_an_editors_own_copy_of_debugpy_stops_in_a_task_and_in_a_thread(tmp_path):
    bundled = shutil.copytree(Path(find_spec("debugpy").origin).parent, tmp_path / "editor" / "debugpy")
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    command = sys.executable, bundled / "adapter"
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as adapter:
        editor = Editor(adapter)
        editor.ask("initialize", adapterID="test", pathFormat="path")
        editor.send("launch", program=str(program), console="internalConsole")
        editor.wait_for("initialized")
        editor.ask("setBreakpoints", source={"path": str(program)}, breakpoints=[{"line": 2}, {"line": 4}])
        editor.ask("configurationDone")
        assert editor.evaluate_at_next_stop("place") == "'task'"
        assert editor.evaluate_at_next_stop("place") == "'thread'"
        assert editor.wait_for("exited")["exitCode"] == 0
        editor.ask("disconnect")


@pytest.mark.slow
@pytest.mark.parametrize("block", [contextlib.nullcontext, allow])
def test_the_clock_stops_while_a_thread_is_in_pdb(monkeypatch, block):
    looks = threading.Semaphore(0)
    is_at_breakpoint = threads.SimulatedThread._is_at_breakpoint

    def look_and_count(thread):
        is_held = is_at_breakpoint(thread)
        looks.release()
        return is_held

    class SlowTypist:
        def readline(self):
            looks.acquire()
            return "continue\n"

    def work():
        pdb.Pdb(stdin=SlowTypist(), stdout=io.StringIO(), nosigint=True, readrc=False).set_trace()
        return "done"

    async def main():
        with block("real work"), trio.fail_after(1):
            return await trio.to_thread.run_sync(work, abandon_on_cancel=True)

    monkeypatch.setattr(threads.SimulatedThread, "_is_at_breakpoint", look_and_count)
    monkeypatch.setattr(threads, "BLOCKED_AFTER", threads.FREED_AFTER)
    assert run_simulation(main, seed=0) == "done"


@pytest.mark.parametrize(
    ("file", "origin"),
    [
        ("/venv/site-packages/debugpy/server/api.py", Origin.MACHINERY),
        ("/pycharm/helpers/pydev/pydevd.py", Origin.MACHINERY),
        ("/pycharm/helpers/pydev/_pydev_bundle/pydev_log.py", Origin.MACHINERY),
        ("_pydevd_bundle/pydevd_cython.pyx", Origin.MACHINERY),
        ("/home/pydev/shop/test_debugpy.py", Origin.USER),
        ("/home/proteins/formats/pdb.py", Origin.USER),
    ],
)
def test_only_the_files_of_debuggers_are_exempt(file, origin):
    assert origin_of(file) is origin
