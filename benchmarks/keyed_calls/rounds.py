"""The rounds of calls that each system makes, and the meters that run around them."""

# ruff: noqa: TID251 - it measures time
import gc
import statistics
import sys
import time
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

TIME_LIMIT = 600


def processor_seconds(process):
    """Return the processor time of a process and of its running children."""
    seconds = 0
    for thread in Path(f"/proc/{process}/task").glob("*"):
        with suppress(OSError):  # it has ended
            seconds += int((thread / "schedstat").read_text().split()[0]) / 1e9
            seconds += sum(processor_seconds(child) for child in (thread / "children").read_text().split())
    return seconds


@contextmanager
def processor_time(report, server):
    server_began = processor_seconds(server) if server else 0
    began = time.process_time()
    yield
    own = time.process_time() - began
    report(own + (processor_seconds(server) - server_began if server else 0))


@contextmanager
def wall_time(report, _server):
    began = time.perf_counter()
    yield
    report(time.perf_counter() - began)


@contextmanager
def bytecodes(report, _server, *, shown=0):
    """Count the bytecodes of this thread, and print the ``shown`` functions that have the most."""
    counts = Counter()

    def enter(frame, _event, _argument):
        def step(_frame, event, _argument):
            counts[name] += event == "opcode"
            return step

        name = f"{frame.f_code.co_filename} {frame.f_code.co_qualname}"
        frame.f_trace = step
        frame.f_trace_opcodes = True
        frame.f_trace_lines = False
        return step

    sys.settrace(enter)
    try:
        yield
    finally:
        sys.settrace(None)
    report(counts.total())
    for name, count in counts.most_common(shown):
        print(f"{count / counts.total():6.1%} {name}")  # noqa: T201


@dataclass(frozen=True, kw_only=True)
class Plan:
    """What is measured of each row."""

    states: list[str]
    at_once: list[int]
    meter: object
    rounds: int
    calls: int
    """The calls of one round. Each task makes at least one."""
    has_timers: bool = False
    """Whether the clock of the nodes runs while they are measured."""

    async def measure(self, row, call_all, server, *, before_round=None):
        """Return the median cost of a call for each state and each number of tasks.

        ``call_all(action, state, keys)`` runs one task for each list in ``keys``, and returns the counts that it got.
        """
        cells = []
        for state in self.states:
            for tasks in self.at_once:
                costs = []
                await call_all("write", state, self._keys(row, state, tasks, "first"))
                for number in range(self.rounds):
                    keys = self._keys(row, state, tasks, number)
                    if before_round is not None:
                        await before_round()
                    gc.freeze()  # the states of other rows must not make collections slow
                    with self.meter(costs.append, server):
                        counts = await call_all(row.action, state, keys)
                    assert min(counts) >= (number + 2 if row.action == "write" and row.keys != "new" else 1)
                cells.append(statistics.median(costs) / len(counts))
        gc.unfreeze()
        return cells

    def _keys(self, row, state, tasks, round_name):
        pattern = {"open": "{task}", "hot": "", "closed": "{task} {call}", "new": "{task} {call} {round}"}[row.keys]
        prefix = f"{row.action} {row.keys} {state} {tasks} "
        calls = range(max(self.calls // tasks, 1))
        return [[prefix + pattern.format(task=t, call=c, round=round_name) for c in calls] for t in range(tasks)]


@dataclass(frozen=True)
class Row:
    """One kind of call. Its ``keys`` are open, closed or new; or hot, if all tasks call the same."""

    system: str
    action: str
    keys: str = "open"

    def __str__(self):
        return f"{self.system}-{self.action}-{self.keys}".removesuffix("-open")
