"""Hold back the tasks of single hosts, to simulate processes that are stopped or slow.

Trio cannot suspend a task. But everything that wakes a task appends it to one run queue, so a simulation replaces that
queue: the tasks of a stopped host wait beside it until the host continues. As with a stopped process, timers fire and
buffers fill meanwhile, and the tasks notice when they run again.
"""

import contextlib
import threading
from collections import deque
from collections.abc import Callable, Container, Iterator
from contextvars import ContextVar
from typing import Any, Final

import trio

from swimring.errors import ConfigError

from .killed_tasks import is_killed, kill_tasks, living_tasks
from .trio_internals import scheduler
lazy from .delivery_queue import DeliveryQueue

_host: Final[ContextVar[str]] = ContextVar("simulated_host")


class _ThisThread(threading.local):
    simulated: Any = None
    """The `SimulatedThread` in which the caller runs, if any."""


this_thread: Final = _ThisThread()


class TaskGate:
    """The hosts that are stopped or slow, and their tasks that are ready to run."""

    def __init__(self, deliveries: DeliveryQueue) -> None:
        """Let all hosts run. ``deliveries`` schedules the delayed steps of slow hosts."""
        self._deliveries = deliveries
        self._queue = _RunQueue()
        self._stopped: dict[str, list[trio.lowlevel.Task]] = {}
        self._held: set[str] = set()
        """The stopped hosts that continue by themselves."""
        self._delays: dict[str, float] = {}
        self._delayed: dict[trio.lowlevel.Task, str] = {}
        """The woken tasks of slow hosts whose delay has not passed yet, each with its host."""
        self._late: dict[trio.lowlevel.Task, float] = {}
        """Single tasks, each with the time before which its next step must not run."""
        self._suspended: dict[trio.lowlevel.Task, bool] = {}
        """Single tasks that must not run, each with whether it was woken."""

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Replace Trio's run queue within the block. The tasks of all hosts have to end before the block does."""
        runner = scheduler.GLOBAL_RUN_CONTEXT.runner
        before = runner.runq
        self._queue.extend(before)
        runner.runq = self._queue
        try:
            yield
        finally:
            before.clear()
            before.extend(self._queue)
            runner.runq = before

    @property
    def holds_back(self) -> bool:
        """Whether any host is stopped or slow."""
        return bool(self._stopped or self._delays)

    def stop(self, host: str) -> None:
        """Hold back the tasks of ``host`` from their next step on."""
        self._held.discard(host)
        self._stopped.setdefault(host, [])
        self._update_filter()

    def hold(self, host: str, seconds: float) -> None:
        """Stop ``host`` for ``seconds``, with its tasks that are ready already. A `stop` meanwhile outlasts that."""

        def release() -> None:
            if host in self._held:
                self._held.remove(host)
                self.resume(host)

        self.stop(host)
        self._held.add(host)
        for task in [task for task in self._queue if host_of(task) == host]:
            self._queue.remove(task)
            self._stopped[host].append(task)
        self._deliveries.schedule(trio.current_time() + seconds, release)

    def hold_task(self, task: trio.lowlevel.Task, until: float) -> None:
        """Run the next step of ``task``, which has no host, no earlier than ``until``."""
        self._late[task] = until
        self._update_filter()
        if task in self._queue:
            self._queue.remove(task)
            self._queue.append(task)  # through the filter

    @contextlib.contextmanager
    def suspended(self, task: trio.lowlevel.Task) -> Iterator[None]:
        """Run no step of ``task`` within the block."""
        self._suspended[task] = task in self._queue
        if self._suspended[task]:
            self._queue.remove(task)
        self._update_filter()
        try:
            yield
        finally:
            if self._suspended.pop(task):
                self._queue.append(task)
            self._update_filter()

    def resume(self, host: str) -> None:
        """Run the tasks of ``host`` that were held back, in the order in which they were woken."""
        for task in self._stopped.pop(host, ()):
            self._queue.admit(task)
        self._update_filter()

    def kill(self, host: str, *, spared: Container[trio.lowlevel.Task] = ()) -> None:
        """Run no further step of the tasks that ``host`` has now, except for the ``spared`` ones."""
        kill_tasks(lambda: [task for task in living_tasks() if host_of(task) == host and task not in spared])
        # Killed tasks have to unwind at the end of the run, when this gate is gone. So they go back into Trio's queue,
        # where `kill_tasks` keeps their code from running until then.
        self.resume(host)
        for task in [task for task, its_host in self._delayed.items() if its_host == host]:
            self._run_delayed(task)

    @contextlib.contextmanager
    def delay(self, host: str, seconds: float) -> Iterator[None]:
        """Run every task of ``host`` ``seconds`` after it was woken, within the block.

        Raises:
            ConfigError: the host has a delay already.
        """
        if host in self._delays:
            raise ConfigError("host", host, "its event loop is slow already: one delay at a time")
        self._delays[host] = seconds
        self._update_filter()
        try:
            yield
        finally:
            del self._delays[host]
            self._update_filter()

    def _update_filter(self) -> None:
        is_needed = self._stopped or self._delays or self._late or self._suspended
        self._queue.set_filter(self._may_run if is_needed else None)

    def _may_run(self, task: trio.lowlevel.Task) -> bool:
        """Return whether ``task`` may run; if not, keep it to run it later."""
        if task in self._suspended:
            self._suspended[task] = True
            return False
        if task in self._late and (until := self._late.pop(task)) > trio.current_time():
            self._deliveries.schedule(until, lambda: self._queue.admit(task))
            return False
        host = host_of(task)
        if host is None:
            return True
        if host in self._stopped:
            self._stopped[host].append(task)
            return False
        delay = self._delays.get(host)
        if delay is None:
            return True
        self._delayed[task] = host
        self._deliveries.schedule(trio.current_time() + delay, lambda: self._run_delayed(task))
        return False

    def _run_delayed(self, task: trio.lowlevel.Task) -> None:
        host = self._delayed.pop(task, None)
        if host is None:
            return  # it was killed meanwhile
        if host in self._stopped:
            self._stopped[host].append(task)
        else:
            self._queue.admit(task)


class _RunQueue(deque[trio.lowlevel.Task]):
    """A run queue with an optional filter. Without one, `append` is that of `deque`, at no extra cost for each step."""

    def set_filter(self, may_run: Callable[[trio.lowlevel.Task], bool] | None) -> None:
        """Append only tasks for which ``may_run`` returns true; all tasks if it is None."""
        # Trio calls ``append`` to wake a task. An attribute of the instance hides the method of `deque`.
        if may_run is None:
            vars(self).pop("append", None)
        else:
            vars(self)["append"] = lambda task: self.admit(task) if may_run(task) else None

    def admit(self, task: trio.lowlevel.Task) -> None:
        """Append ``task`` without asking the filter."""
        super().append(task)


def host_of(task: trio.lowlevel.Task) -> str | None:
    """Return the host to which ``task`` belongs; None if it belongs to no simulated process, or was killed.

    These are the tasks that a task of the host has started, wherever they run, and those inside of nurseries of the
    host, whatever has started them: when the test makes a call, the connection that it dials belongs to the node.
    """
    ancestor: trio.lowlevel.Task | None = task
    while ancestor is not None and not is_killed(ancestor):
        host = ancestor.context.get(_host)
        if host is not None:
            return host
        ancestor = None if ancestor.parent_nursery is None else ancestor.parent_nursery.parent_task
    return None


def acting_task() -> trio.lowlevel.Task | None:
    """Return the current task, or the one that drives the current simulated thread."""
    if trio.lowlevel.in_trio_task():
        return trio.lowlevel.current_task()
    return None if this_thread.simulated is None else this_thread.simulated.task


def current_host() -> str | None:
    """Return the host of the current task or simulated thread; None outside of them, too."""
    task = acting_task()
    return None if task is None else host_of(task)


def parent_host(task: trio.lowlevel.Task) -> str | None:
    """Return the host whose tasks have started ``task``."""
    return task.context.get(_host)


def assign_to(host: str) -> None:
    """Assign the current task, and the tasks that it starts, to ``host``."""
    _host.set(host)


@contextlib.contextmanager
def belonging_to(host: str) -> Iterator[None]:
    """Assign tasks that are started within the block, and the tasks that they start, to ``host``."""
    token = _host.set(host)
    try:
        yield
    finally:
        _host.reset(token)
