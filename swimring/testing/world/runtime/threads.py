"""Run the functions of `trio.to_thread.run_sync` repeatably: in real threads, but never beside the event loop.

A thread starts after a seeded delay. The event loop stalls while it runs, until it returns or waits in a way that
is simulated: `time.sleep`, or a call of `trio.from_thread`. So the seed decides the whole order, and no virtual time
passes while a thread computes. A system task drives each thread, which therefore pauses and dies with its process.

The *determinism guard* refuses whatever would make runs differ, such as real sockets, except within an `allow` block.
A thread that waits in a way that is not simulated would stall the event loop for good. So after a while it is *freed*:
the event loop goes on beside it. Outside of `allow`, the task that has asked for the thread then gets an error.
"""

import contextvars
import functools
import io
import queue
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from types import CodeType, FrameType
from typing import Any, Final

import outcome
import trio

from .call_sites import callers_of, is_of_debugger
from .determinism_guard import ask, is_answering, refuse_blocked
from .killed_tasks import is_killed, raise_cancelled
from .other_loops import is_in_other_loop
from .refusals import allow, is_allowed
from .sim_host import dice
from .task_gate import this_thread
from .trio_internals import threads

BLOCKED_AFTER: Final = 10.0
"""Real seconds without any use of the processor after which a thread counts as blocked, and is refused."""
FREED_AFTER: Final = 1.0
"""Real seconds after which a thread within `allow` runs on beside the event loop: it may be waiting for a task."""

_FOR_THE_PROGRAM: Final = ("swimring.testing.", "swimring.calls.streams.stream_sources")
"""Modules of swimring whose threads do the program's work, such as reading a file for an upload."""
_DELAY: Final = (0.0001, 0.002)
"""The shortest and the longest virtual delay before a thread starts, in seconds."""
_IDLE: Final = 0.002
"""Seconds of processor time that a check for a blocked thread uses itself. More than that means the thread works."""


class Threads:
    """The replacements of two functions of `trio._threads` for one simulation."""

    def __init__(self, seed: int, until: CodeType) -> None:
        """Draw the delays from ``seed``. A search of the stack for a thread's callers ends at the code ``until``."""
        self._rng = dice("threads", seed)
        self._until = until
        self._start = threads.start_thread_soon
        self._send = threads._send_message_to_trio

    def start_thread_soon(self, work: Callable[[], Any], deliver: Callable[[Any], None], name: str = "thread") -> None:
        """Call ``work`` in a thread after a delay, and then ``deliver`` with its outcome."""
        if is_in_other_loop():
            self._start(work, deliver, name)
            return
        callers = callers_of(sys._getframe(1), until=self._until)
        # swimring's own threads only serve real files and databases, so the determinism guard has to approve them. It
        # would not notice the access itself: libpq connects from C. It has to approve any thread if the caller does not
        # get simulated clocks and sockets, which `is_answering` tells.
        module = callers[0].f_globals.get("__name__", "") if callers else ""
        if not is_answering() or (module.startswith("swimring.") and not module.startswith(_FOR_THE_PROGRAM)):
            ask("a thread of Trio")
        thread = SimulatedThread(work, deliver, name=name, callers=callers)
        # The kernel closes the files of a killed process. A file that stayed open here would raise a warning later.
        # So find the function that the thread will run: one that closes a file has to run even after a kill.
        function = sys._getframe(1).f_locals.get("sync_fn")
        if module.startswith("anyio."):  # it gives Trio a wrapper
            function = callers[0].f_locals.get("func")
        thread.is_dropped_by_kill = not _closes_file(function)
        thread.start_soon(self._rng.uniform(*_DELAY))

    def send_message_to_trio(self, token: object, message: object) -> Any:
        """Let the event loop run while a thread waits for the answer of `trio.from_thread`."""
        if (thread := this_thread.simulated) is not None:
            object.__setattr__(message, "queue", _AnswerQueue(thread))
        return self._send(token, message)


def _closes_file(function: object) -> bool:
    owner = getattr(function, "__self__", None)
    return isinstance(owner, io.IOBase) and function == owner.close


class SimulatedThread(threading.Thread):
    """A thread that alternates with the event loop.

    Attributes:
        callers: the frames outside of Trio that have asked for this thread, the innermost first.
        task: the task that drives it.
        is_free: whether it runs beside the event loop after all.
        is_dropped_by_kill: whether it never starts if its process is killed first.
    """

    def __init__(
        self, work: Callable[[], Any], deliver: Callable[[Any], None], *, name: str, callers: Sequence[FrameType] = ()
    ) -> None:
        super().__init__(name=name, daemon=True)
        self.callers = callers
        self.task: trio.lowlevel.Task
        self.is_free = False
        self.is_dropped_by_kill = False
        self._work = work
        self._deliver = deliver
        self._mutex = threading.Lock()  # the thread may pause in the moment in which the event loop frees it
        self._paused = threading.Event()
        self._request: Callable[[], Awaitable[object]] | None = None
        self._answers: queue.SimpleQueue[outcome.Outcome[object]] = queue.SimpleQueue()
        self._result: outcome.Outcome[object]

    # ------------------------------------------------------------------------------------------------ in the thread

    def run(self) -> None:
        """Do the work."""
        this_thread.simulated = self
        self._result = outcome.capture(self._work)
        this_thread.simulated = None
        if not self._pause(None):
            self._deliver(self._result)

    def wait(self, request: Callable[[], Awaitable[object]]) -> None:
        """Let the event loop run until ``await request()`` has returned; a free thread does not wait."""
        if self._pause(request):
            self._answers.get().unwrap()

    def _pause(self, request: Callable[[], Awaitable[object]] | None) -> bool:
        """Hand ``request`` to `_drive`, or None at the thread's end. Return False if the thread was freed before."""
        with self._mutex:
            self._request = request
            self._paused.set()
            return not self.is_free

    # -------------------------------------------------------------------------------------------- in the event loop

    def start_soon(self, delay: float = 0.0) -> None:
        """Start the thread after ``delay``."""
        context = contextvars.copy_context()
        self.task = trio.lowlevel.spawn_system_task(self._drive, delay, name="thread", context=context)

    async def _drive(self, delay: float) -> None:
        """Run the thread from start to end. A cancellation is raised in the thread, where that waits."""
        await outcome.acapture(trio.sleep, delay)  # a thread cannot be cancelled, and this one may close a file
        if self.is_dropped_by_kill and is_killed(self.task):  # the test has ended by now, and so have its mocks
            self._deliver(outcome.capture(raise_cancelled))
            return
        with allow("this thread runs only while the event loop waits for it"):
            self.start()
        while self._wait_paused():
            if self._request is None:
                self.join()
                self._deliver(self._result)
                return
            answer = await outcome.acapture(self._request)
            self._paused.clear()
            self._answers.put(answer)

    def _wait_paused(self) -> bool:
        """Block the event loop until the thread waits or has ended; return False if it was freed instead."""
        while True:
            used = time.process_time()
            if self._paused.wait(FREED_AFTER if is_allowed() else BLOCKED_AFTER):
                break
            may_compute_on = not is_allowed() and time.process_time() > used + _IDLE
            if not may_compute_on and not self._is_at_breakpoint():
                break
        with self._mutex:
            self.is_free = not self._paused.is_set()
            if self.is_free and not is_allowed():
                self._deliver(outcome.Error(refuse_blocked(sys._current_frames()[self.ident or 0])))
                # The task has got the error, and must not get a second result if the thread ever ends.
                self._deliver = lambda _result: None
        return not self.is_free

    def _is_at_breakpoint(self) -> bool:
        """Return whether a debugger holds the work. Its frames around `run` do not count: they start every thread."""
        frame = sys._current_frames().get(self.ident or 0)
        while frame is not None and frame.f_code is not SimulatedThread.run.__code__:
            if is_of_debugger(frame.f_code.co_filename):
                return True
            frame = frame.f_back
        return False


def sleep_in_thread(real: Callable[[float], None], seconds: float) -> None:
    """Sleep in virtual time if this is a simulated thread, else by ``real``."""
    if (thread := this_thread.simulated) is None:
        real(seconds)
    else:
        thread.wait(functools.partial(trio.sleep, seconds))


class _AnswerQueue:
    """Takes the place of the queue in which a thread gets the answer of `trio.from_thread`."""

    def __init__(self, thread: SimulatedThread) -> None:
        self._thread = thread
        self._queue: queue.SimpleQueue[object] = queue.SimpleQueue()
        self._waiting: trio.lowlevel.Task | None = None

    def put_nowait(self, answer: object) -> None:
        self._queue.put(answer)
        if self._waiting is not None:
            trio.lowlevel.reschedule(self._waiting)

    def get(self) -> object:
        self._thread.wait(self._wait)
        return self._queue.get()

    async def _wait(self) -> None:
        # The answer always comes, also after a cancellation. A thread that ended earlier would deliver its result to a
        # task that is still running this request.
        self._waiting = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(lambda _raise_cancel: trio.lowlevel.Abort.FAILED)
