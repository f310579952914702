"""Decide whether a simulation refuses a call, and what it advises instead. `determinism_guard` intercepts the calls."""

import contextlib
import functools
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from pathlib import Path
from types import CodeType, FrameType
from typing import Final
from weakref import WeakSet

import trio

from swimring.errors import ConfigError

from .call_sites import CallSite, Origin, find_refused_call, find_start_of_process, find_waiting_call
from .killed_tasks import is_killed, is_unwinding
from .signals import signals_of_caller
from .task_gate import acting_task, this_thread

# The advice that a refusal gives, for each kind of call. The code passes it around as ``instead``.
FOR_CLOCK: Final = "the clock of a simulation is trio.current_time(), a node's is request.node.host.wall_ms()"
FOR_SLEEP: Final = "await trio.sleep(...), which takes no time here"
FOR_DICE: Final = "draw from request.node.host.rng or .entropy(size), or from the module random, which are seeded here"
_FILE_OF_PROGRAM: Final = "keep it in a folder that tempfile makes during the test, or in an object of the test"
FOR_FILE: Final = (
    f"in a node, keep it in request.node.store, whose disk is simulated here; elsewhere, {_FILE_OF_PROGRAM}"
)
FOR_SOCKET: Final = "use the simulated network: nodes of cluster.start, or without strict the sockets of Trio or anyio"
FOR_THREAD: Final = "virtual time would jump past it: await instead, or use trio.to_thread.run_sync, which is simulated"
_BLOCKED: Final = "the event loop stalls while a thread runs, so wait by trio.from_thread.run or time.sleep"

_allowed: Final[ContextVar[bool]] = ContextVar("simulation_allows", default=False)


class NotRepeatable(AssertionError):
    """Code in a simulation made a call whose result differs from run to run; the text has the line and an alternative.

    Attributes:
        culprit: the line that made the call.
        instead: the alternative.
    """

    def __init__(self, culprit: CallSite, instead: str) -> None:
        """Refuse the call at ``culprit``."""
        super().__init__(culprit, instead)
        self.culprit = culprit
        self.instead = instead

    def __str__(self) -> str:
        return (
            f"{self.culprit}, which a simulation cannot repeat: {self.instead}; "
            "or accept that: with swimring.testing.allow('reason')"
        )


class DeterminismGuard:
    """The refusals of one simulation."""

    def __init__(self, until: CodeType) -> None:
        """Check the calls of this thread. ``until`` is the code of `run_simulation`, where stack searches stop."""
        self.caught: NotRepeatable | None = None
        self.strict = False
        """Whether clocks, random numbers and Trio's sockets are refused, and not simulated."""
        self.sockets: WeakSet[socket.socket] = WeakSet()
        """The real sockets that were created during the simulation. Binding and connecting them is checked."""
        self.temporary: set[Path] = set()
        """The files and folders that `tempfile` or pytest has made for the simulation. No other run finds them."""
        self._until = until
        self._thread = threading.get_ident()

    def applies(self) -> bool:
        """Return whether the caller is in a thread of the simulation, and outside of `allow`."""
        return not _allowed.get() and (threading.get_ident() == self._thread or this_thread.simulated is not None)

    def ask(self, primitive: str, instead: str, *, strict: bool, forgiving: bool = False) -> None:
        """Check whether the intercepted function named ``primitive`` may be called.

        A direct call by the user's code is always refused. A call by a library or by Trio is refused only with
        ``strict``. With ``forgiving`` as well, it is refused only if it is made on behalf of the user's code: a line of
        the user is on the stack, or waits for it in another task.

        Raises:
            NotRepeatable: it may not. The guard keeps the first refusal, because the code under test may catch it.
        """
        if not self.applies():
            return
        # The search skips this method and the wrapper that has called it.
        culprit = find_refused_call(sys._getframe(2), primitive, strict=strict, until=self._until)  # noqa: SLF001
        if culprit is not None and culprit.origin is not Origin.USER:
            fallback = None if forgiving else find_start_of_process(primitive) or culprit
            culprit = find_waiting_call(primitive) or fallback
        if culprit is not None:
            # Only a program that the test runs beside the nodes has signals. It has no node's store, so it gets other
            # advice.
            is_program = instead is FOR_FILE and signals_of_caller() is not None
            raise self.refusal(culprit, _FILE_OF_PROGRAM if is_program else instead)

    def refusal(self, culprit: CallSite, instead: str) -> NotRepeatable:
        """Return the error for ``culprit``. The first fails the simulation, unless it comes from a killed process."""
        refusal = NotRepeatable(culprit, instead)
        task = acting_task()
        if not (is_unwinding() or (task is not None and is_killed(task))):
            self.caught = self.caught or refusal
        return refusal

    def refuse_blocked(self, frame: FrameType) -> NotRepeatable:
        """Return the error for a simulated thread that is blocked in ``frame``."""
        primitive = "something that blocks its thread"
        culprit = find_refused_call(frame, primitive, strict=True, until=self._until)
        if culprit is None or culprit.origin is not Origin.USER:
            culprit = find_waiting_call(primitive) or find_start_of_process(primitive) or culprit
        return self.refusal(culprit or CallSite(file="?", line=0, function="a thread", called=primitive), _BLOCKED)


@contextlib.contextmanager
def allow(reason: str) -> Iterator[None]:
    """Permit everything within the block, and in tasks that begin there.

    Virtual time does not wait for real work, and the code in the block decides whether runs still repeat.

    A node or program that starts there keeps that permission when it restarts. For a function in ``to_thread``, the
    event loop stops for up to one real second while that function runs, so a test with short functions still repeats.

    Even without this block, installed packages may read files, sleep, and read the processor time. They may write only
    temporary files, because the next run would find any other file and behave differently. Imports, logging, warnings,
    tracebacks, time zones, pytest, Hypothesis, coverage and debuggers are exempt. ``strict=True`` also refuses
    ``tempfile`` to your code.

    Args:
        reason: why the code needs the real world; for readers.

    Raises:
        ConfigError: the reason is empty.
    """
    if not reason:
        raise ConfigError("reason", reason, "say why this may touch the real world")
    token = _allowed.set(True)
    try:
        yield
    finally:
        _allowed.reset(token)


def allow_as_now() -> Callable[[], contextlib.AbstractContextManager[None]]:
    """Return a function that opens an `allow` block if the caller is in one now, so that a restart keeps it."""
    if is_allowed():
        return functools.partial(allow, "the first life of this process was allowed it")
    return contextlib.nullcontext


def is_allowed() -> bool:
    """Return whether the caller is within `allow`."""
    return _allowed.get()


def is_allowed_in(task: trio.lowlevel.Task) -> bool:
    """Return whether ``task`` is within `allow`."""
    return task.context.get(_allowed, False)
