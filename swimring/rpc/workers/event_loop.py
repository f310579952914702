"""Trio as the event loop of calls and streams.

`TRIO` is the `EventLoop` of nodes. A `Parked` is any object with the field ``waiter``, for its parked task.

Each call asks about the cancel scopes of its task, and Trio's public answers are slow or missing. The *short cuts* read
private fields of the scopes instead, and write none. A process takes the public ways until its first node has tried the
short cuts, and for good if Trio does not behave as they expect.

    to find                          the public way                       the short cut
    the deadline of a task           `trio.current_effective_deadline`    `_effective_deadline`
    whether a scope was cancelled    `trio.CancelScope.cancel_called`     `_was_cancelled`
    a scope that was left open       a new scope for each call            `_innermost_scope`

Invariant: no short cut is used before `_ShortCuts.take_if_sound` has checked it against the installed Trio.
"""

import math
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from os import PathLike
from typing import Any, Final, Literal

import trio
from trio.lowlevel import Abort, current_task, reschedule, wait_task_rescheduled

from swimring._internal.fallbacks import note_fallback
from swimring.calls import EventLoop, Parked
from swimring.calls.streams.stream_sources import ThreadedFile
from swimring.calls.tasks.call_scopes import scopes_around
from swimring.calls.tasks.task_beside import wait_parent_ended
from swimring.containment import is_task_cancelled
from swimring.machine_sleep import time_slept
from swimring.net.threads import threads_for

from .held_turns import held_turns, hold_turns


class Wakeup:
    """Wakes one task, again and again. A wake-up that comes before the task waits is kept.

    It suspends the task directly, which costs half as much as a `trio.Event`.
    """

    __slots__ = ("_early", "_task")

    def __init__(self) -> None:
        self._early = False
        self._task: trio.lowlevel.Task | None = None

    def wake(self) -> None:
        """Wake the task that waits, or the next one that will."""
        if self._task is None:
            self._early = True
        else:
            task = self._task
            self._task = None
            reschedule(task)

    async def wait(self) -> None:
        """Wait for `wake`. Return at once, without a checkpoint, if it was called since the last time."""
        if self._early:
            self._early = False
            return
        if self._task is not None:
            raise trio.BusyResourceError("another task is waiting here already")
        self._task = current_task()
        await wait_task_rescheduled(self._abort)

    def _abort(self, _raise_cancel: Callable[[], Any]) -> Abort:
        self._task = None
        return Abort.SUCCEEDED


async def _park(parked: Parked) -> None:
    def abort(_raise_cancel: Callable[[], Any]) -> Abort:
        parked.waiter = None
        return Abort.SUCCEEDED

    parked.waiter = current_task()
    await wait_task_rescheduled(abort)


def _wake(parked: Parked) -> None:
    task = parked.waiter
    parked.waiter = None
    reschedule(task)


def _effective_deadline() -> float:
    """Return what `trio.current_effective_deadline` does, in a fifth of the time.

    Trio's function calls itself and three properties for each scope around the task. A task of an application has about
    eight, and every call asks, so that would be a fifth of the time of the caller.
    """
    status: Any = current_task()._cancel_status  # noqa: SLF001 - there is no public way to the scopes
    if status.effectively_cancelled:
        return -math.inf
    deadline = math.inf
    while status is not None:
        scope = status._scope  # noqa: SLF001 - the same
        if scope._deadline < deadline:  # noqa: SLF001 - the same
            deadline = scope._deadline  # noqa: SLF001 - the same
        status = None if scope._shield else status._parent  # noqa: SLF001 - the same
    return deadline


_was_cancelled: Final = attrgetter("_cancel_called")
_innermost_scope: Final = attrgetter("_cancel_status._scope")


class _ShortCuts:
    """The operations on cancel scopes that have a short cut. Each begins as its public way."""

    def __init__(self) -> None:
        self.is_checked = False
        self.was_cancelled: Callable[[trio.CancelScope], bool] = attrgetter("cancel_called")
        """Returns `CancelScope.cancel_called` without the clock, so a deadline counts when Trio has noticed it."""
        self.innermost_scope: Callable[[trio.lowlevel.Task], trio.CancelScope] | None = None
        """Returns the last scope that a task has entered and not left. There is no public way."""

    def take_if_sound(self) -> None:
        """Try the short cuts in the current task, once in a process. Take them, also those of `TRIO`, or warn."""
        if self.is_checked:
            return
        self.is_checked = True
        try:
            is_sound = all(_try_scopes())
        except Exception:  # noqa: BLE001 - a private part can change in any way
            is_sound = False
        if not is_sound:
            note_fallback("trio", "calls cost up to three times as much")
            return
        self.was_cancelled = _was_cancelled
        self.innermost_scope = _innermost_scope
        object.__setattr__(TRIO, "deadline", _effective_deadline)  # it is frozen for programs


SHORT_CUTS: Final = _ShortCuts()


def _try_scopes() -> list[bool]:
    """Return for each assumption of the short cuts about cancel scopes whether it holds."""

    def is_deadline(expected: float) -> bool:
        return _effective_deadline() == trio.current_effective_deadline() == expected

    early = trio.current_time() + 1000
    late = early + 1000
    holds = []
    with trio.CancelScope(shield=True) as outer, trio.CancelScope(deadline=late) as inner:  # noqa: ASYNC100 - only read
        holds += [_innermost_scope(current_task()) is inner, is_deadline(late)]
        outer.deadline = early
        holds += [is_deadline(early), not _was_cancelled(outer)]
        inner.shield = True
        outer.cancel()
        holds += [is_deadline(late), _was_cancelled(outer)]
        inner.shield = False
        holds += [is_deadline(-math.inf)]
    return holds


_reusable_scopes: Final = trio.lowlevel.RunVar[set[trio.CancelScope]]("swimring_reusable_scopes")


def reusable_scopes() -> set[trio.CancelScope]:
    """Return the scopes that the workers of this run of Trio may use for further calls. Each worker adds its own."""
    try:
        return _reusable_scopes.get()
    except LookupError:
        _reusable_scopes.set(set())
        return _reusable_scopes.get()


def keep_scopes() -> list[trio.CancelScope]:
    """Return the cancel scopes around this task, and keep a *worker*, which runs many handlers, from reusing them."""
    scopes = scopes_around(current_task())
    # An open call may outlive the handler that has made it. It must not take the deadlines of that worker's next calls.
    reusable_scopes().difference_update(scopes)
    return scopes


async def _open_file(file: PathLike[str], _mode: Literal["rb"], /) -> ThreadedFile:
    return ThreadedFile(file, partial(trio.to_thread.run_sync, limiter=threads_for("files")))


TRIO: Final = EventLoop(
    checkpoint=trio.lowlevel.checkpoint,
    checkpoint_if_cancelled=trio.lowlevel.checkpoint_if_cancelled,
    now=trio.current_time,
    time_slept=time_slept,
    deadline=trio.current_effective_deadline,
    wakeup=Wakeup,
    park=_park,
    wake=_wake,
    closed=trio.ClosedResourceError,
    too_slow=trio.TooSlowError,
    busy=lambda: trio.BusyResourceError("another task is sending on this stream"),
    cancelled=lambda: trio.Cancelled,
    scope=trio.CancelScope,
    nursery=trio.open_nursery,
    sleep_until=trio.sleep_until,
    event=trio.Event,
    open_file=_open_file,
    current_task=trio.lowlevel.current_task,
    held_turns=held_turns,
    hold_turns=hold_turns,
    keep_scopes=keep_scopes,
    watch_scopes=lambda: partial(scopes_around, current_task()),
    end_of_channel=trio.EndOfChannel,
    wait_parent_ended=lambda: wait_parent_ended(trio),
    is_cancelled=is_task_cancelled,
)
