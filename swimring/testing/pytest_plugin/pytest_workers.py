"""Starts further processes of pytest, the *workers*, and exchanges lines of text with them.

A sweep over many seeds and the reduction of a failure both run one test very often, and should use all cores. Only
pytest can set up that test's fixtures. So a worker is pytest again, with the same options. It reads one request a line
from its stdin, and marks each answer with a prefix, because the test may print to the same stdout.
"""

import contextlib
import os
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final
lazy from pathlib import Path

lazy import pytest

_ANSWER: Final = "swimring answers: "
"""Precedes an answer. The rest of the output is that of pytest and of the test."""
_LAST_LINES: Final = 40


class WorkerEnded(Exception):
    """A worker has ended without an answer. The text is the end of its output."""


def hash_seed(*, default: str = "") -> dict[str, str]:
    """Return PYTHONHASHSEED as a dictionary for an environment; empty if it is random and there is no ``default``."""
    seed = (os.environ.get("PYTHONHASHSEED") or "random").replace("random", default)  # Python ignores an empty one
    return {"PYTHONHASHSEED": seed} if seed else {}


def free_processors() -> int:
    """Return the number of processors for each worker of xdist, at least 1; without xdist, all of them."""
    processors = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1  # macOS
    return max(1, processors // int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))


def start_worker(item: pytest.Item, more: Sequence[str], folder: Path) -> subprocess.Popen[str]:
    """Start pytest for ``item`` alone, with the options of this run and ``more``; its files go to a new ``folder``."""
    config = item.config
    folder.mkdir()
    _, _, inside = item.nodeid.partition("::")
    options = [argument for argument in config.invocation_params.args if argument not in config.args]
    return start_pytest(config, [*map(str, options), f"{item.path}::{inside}", *more, "-q"], folder)


def start_pytest(config: pytest.Config, arguments: Sequence[str], folder: Path) -> subprocess.Popen[str]:
    """Start pytest with ``arguments`` in the folder where this run began; its files go to ``folder``."""
    command = [sys.executable, "-m", "pytest", *arguments]
    command += ["--basetemp", str(folder / "tmp")]  # pytest empties this folder when it starts
    if hasattr(config, "cache"):
        command += ["-o", f"cache_dir={folder / 'cache'}"]
    if hasattr(config.option, "numprocesses"):  # xdist is loaded, under whatever name
        command += ["-n", "0"]  # whatever the other options and `addopts` say: this process is a worker already
    return subprocess.Popen(  # noqa: S603 - this interpreter, with the arguments of this process
        command,
        cwd=config.invocation_params.dir,
        env={**os.environ, **hash_seed(default="0")},  # the order of sets of strings has to be the same in all
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    )


def read_report(config: pytest.Config, data: dict[str, Any], *, nodeid: str) -> pytest.TestReport:
    """Return the report that a worker has sent as JSON."""
    if isinstance(data["longrepr"], list):  # pytest demands a tuple for the reason of a skip
        data["longrepr"] = tuple(data["longrepr"])
    report: pytest.TestReport = config.hook.pytest_report_from_serializable(config=config, data=data)
    report.nodeid = nodeid
    return report


def send_line(worker: subprocess.Popen[str], request: str) -> None:
    """Send ``request`` to a worker that runs `serve_lines`."""
    assert worker.stdin is not None
    with contextlib.suppress(OSError):  # the worker has ended, and its output says why
        worker.stdin.write(f"{request}\n")
        worker.stdin.flush()


def receive_line(worker: subprocess.Popen[str]) -> str:
    """Wait for the next answer of ``worker``.

    Raises:
        WorkerEnded: it has ended first.
    """
    output = deque[str](maxlen=_LAST_LINES)
    for line in worker.stdout or ():
        if line.startswith(_ANSWER) and line.endswith("\n"):
            return line.removeprefix(_ANSWER)
        output.append(line)
    raise WorkerEnded("".join(output))


def serve_lines(config: pytest.Config, answer: Callable[[str], str]) -> None:
    """Answer each line on the input of this process until it ends."""
    capture = config.pluginmanager.getplugin("capturemanager")
    if capture is not None:  # pytest has replaced the standard streams, and has no public way to the input
        capture.suspend_global_capture(in_=True)
    with os.fdopen(os.dup(0)) as requests, os.fdopen(os.dup(1), "w") as answers:
        if capture is not None:
            capture.resume_global_capture()
        for line in requests:
            answers.write(f"\n{_ANSWER}{answer(line)}\n")
            answers.flush()
