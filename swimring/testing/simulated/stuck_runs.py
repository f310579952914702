"""Notice that a test waits for the result of a workflow which will never come, because a run is stuck.

A stuck run cannot go on until an operator steps in, and `Workflow.result` waits however long that takes. The periodic
timers of the nodes keep the clock going, so such a test would spin for six virtual hours, while pytest captures the
line that names the cause.
"""

import contextlib
import logging
import math
from collections.abc import Iterator
from typing import Final

import trio

from swimring._internal.await_frames import await_frames
from swimring.testing.world.runtime.killed_tasks import living_tasks
from swimring.testing.world.runtime.task_gate import host_of

STUCK_FOR: Final = 300.0
"""Virtual seconds after a run got stuck, after which a test that does nothing but wait for a result fails."""

_log = logging.getLogger("swimring.recipes")  # the layers do not let this package import recipes


class StuckRuns:
    """The last run of a workflow that was logged as stuck."""

    def __init__(self) -> None:
        """Begin without such a run."""
        self.line = ""
        """The line of the log; empty if no run was stuck."""
        self._logged_at = math.inf

    @contextlib.contextmanager
    def reading_log(self) -> Iterator[None]:
        """Look at the log of the recipes within the block."""
        _log.addFilter(self._note)
        try:
            yield
        finally:
            _log.removeFilter(self._note)

    def is_test_waiting(self, now: float) -> bool:
        """Return whether a run got stuck long ago, and a task of the test waits in `Workflow.result`."""
        if now < self._logged_at + STUCK_FOR:
            return False
        for task in living_tasks():
            if host_of(task) is None:
                functions = [frame.f_code.co_qualname for frame, _ in await_frames(task)]
                if "Workflow.result" in functions:
                    return True
        return False

    def _note(self, record: logging.LogRecord) -> bool:
        if getattr(record, "event", "") == "run.stuck" and trio.lowlevel.in_trio_run():
            self.line = record.getMessage()
            self._logged_at = trio.current_time()
        return True
