"""The debugger of ``swimring dev``, between a real program and a socket of the test."""

import os
import subprocess
import sys
import tempfile

import pytest
import trio

from swimring.cli.running.debugger import open_debugger_socket
from tests.support.suite.hanging import HANGS

pytestmark = pytest.mark.slow


async def debug(program, lines):
    """Type ``lines``, then end the input. Return what the debugger has shown, and what the program has printed."""
    environment, shown, lines = dict(os.environ, PYTHONBREAKPOINT=""), b"", list(lines)

    async def serve():
        nonlocal shown
        async with await listener.accept() as stream:
            async for data in stream:
                shown += data
                if b"\0" in data:
                    if not lines:
                        return
                    await stream.send_all(f"{lines.pop(0)}\n".encode())

    with trio.fail_after(HANGS), open_debugger_socket(environment) as listener:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            command = [sys.executable, "-c", program]
            done = await trio.run_process(command, stdin=subprocess.DEVNULL, capture_stdout=True, env=environment)
    return shown.decode(), done.stdout.decode()


async def test_commands_that_use_the_standard_streams_get_the_terminal_and_its_end_continues():
    lines = "clear", "n", "interact", "number * 2", "1 / 0"
    shown, printed = await debug("number = 21\nbreakpoint()\nprint('continued')", lines)
    assert [text for text in ("Clear all breaks?", "42", "ZeroDivisionError") if text not in shown] == []
    assert printed == "continued\n"


async def test_a_breakpoint_takes_the_commands_of_pdb():
    shown, _ = await debug("breakpoint(commands=['p 6 * 7'])\npass", [])
    assert "42" in shown


async def test_a_temporary_folder_may_be_too_long_for_the_path_of_a_socket(tmp_path, monkeypatch):
    (folder := tmp_path / ("x" * 110)).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    shown, _ = await debug("breakpoint()\npass", ["p 6 * 7"])
    assert "42" in shown
