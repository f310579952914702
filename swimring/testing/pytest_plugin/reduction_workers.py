"""The processes that run a failed test again and again for its reduction, with fresh fixtures as those of a sweep do.

A reduction searches for a smaller `Scenario` (faults, calls and nodes) that fails in the same way. A worker is pytest
for one test. It reads a request from each line of its input, and answers with one line of JSON.
"""

import contextlib
import json
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

lazy import pytest

from swimring.testing.clusters.fault_plans import FaultStep, Plan, Scenario
from swimring.testing.world.runtime.task_order import Iteration

from .pytest_workers import free_processors, receive_line, send_line, serve_lines, start_worker

_GRACE: Final = 10.0
"""Seconds that the workers get after the budget, for the run that is in flight and for the picture."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """One run of the test."""

    scenario: Scenario | None
    """None for the test as it is written."""
    until: float
    """The virtual second at which the worker stops the run. A test may wait for a fault or call that was removed."""
    records_order: bool = False
    """Whether the answer includes the order in which tasks ran, even if the seed and not the scenario chose it."""
    watched: bool = False
    """Whether the cluster traces each attempt of a call, so that the picture can show it."""
    drawn: bool = False
    """Whether the answer includes the picture of the run, a page of HTML."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerResult:
    """The result of a run. ``signature`` is equal for runs that fail in the same way, and empty for one that passed."""

    scenario: Scenario | None = None
    signature: str = ""
    message: str = ""
    picture: str = ""


def _read(line: str) -> dict[str, Any]:
    """Return the fields of a request or an answer."""
    fields: dict[str, Any] = json.loads(line)
    if (data := fields["scenario"]) is not None:
        plans = (
            Plan(tuple(FaultStep(**step | {"nodes": tuple(step["nodes"])}) for step in plan["steps"]), plan["lasting"])
            for plan in data["plans"]
        )
        iterations = (
            Iteration(tuple(tasks), number, int(decision, 16), *rest)
            for tasks, number, decision, *rest in data["order"] or ()
        )
        order = None if data["order"] is None else tuple(iterations)
        fields["scenario"] = Scenario(tuple(plans), tuple(map(tuple, data["calls"])), tuple(data["nodes"]), order)
    return fields


def _write(message: Request | WorkerResult) -> str:
    fields = asdict(message)
    if message.scenario is not None and message.scenario.order is not None:
        # A decision is one integer that stands for an order of the ready tasks. For 2,000 tasks it has more digits than
        # Python converts to decimal.
        fields["scenario"]["order"] = [
            (t.tasks, t.number, hex(t.decision), t.at, t.of_user) for t in message.scenario.order
        ]
    return json.dumps(fields)


class Workers:
    """The workers of one reduction."""

    def __init__(self, processes: Sequence[subprocess.Popen[str]]) -> None:
        """Use ``processes``; `open_workers` does this."""
        self.count = len(processes)
        self.out_of_time = threading.Event()
        """Set when the budget is used up. The workers are killed a little later."""
        self._processes = processes

    def run(self, requests: Sequence[Request]) -> list[WorkerResult]:
        """Run at most `count` requests at once.

        Raises:
            WorkerEnded: a worker was killed after the budget, or has ended by itself.
        """
        busy = self._processes[: len(requests)]
        for process, request in zip(busy, requests, strict=True):
            send_line(process, _write(request))
        return [WorkerResult(**_read(receive_line(process))) for process in busy]

    def kill(self) -> None:
        """Kill all workers."""
        for process in self._processes:
            process.kill()


@contextlib.contextmanager
def open_workers(item: pytest.Item, *, seed: int, budget: float) -> Iterator[Workers]:
    """Start a worker for each free processor, or as many as ``--swimring-processes`` says, for ``budget`` seconds."""
    count = max(1, item.config.getoption("swimring_processes") or free_processors())
    options = ["--swimring-reduce", f"--swimring-seed={seed}", "--swimring-seeds=1"]
    processes: list[subprocess.Popen[str]] = []
    with tempfile.TemporaryDirectory(prefix="swimring-reduce-") as folder, contextlib.ExitStack() as undo:
        for number in range(count):
            processes.append(undo.enter_context(start_worker(item, options, Path(folder, str(number)))))
            undo.callback(processes[-1].kill)
        workers = Workers(processes)
        for seconds, action in ((budget, workers.out_of_time.set), (budget + _GRACE, workers.kill)):
            timer = threading.Timer(min(seconds, threading.TIMEOUT_MAX), action)
            timer.start()
            undo.callback(timer.cancel)
        yield workers
        for process in processes:
            process.communicate()  # at the end of its input, a worker tears down the fixtures of wider scopes


def serve(config: pytest.Config, run: Callable[[Request], WorkerResult]) -> None:
    """Answer the requests on the input of this process until it ends."""
    serve_lines(config, lambda line: _write(run(Request(**_read(line)))))
