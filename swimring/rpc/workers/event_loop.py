"""Trio as the event loop of calls and streams.

`TRIO` is the `EventLoop` of nodes. A *trap* is the value that a coroutine yields to Trio's scheduler to be parked.

Trio's own functions park a caller with six objects, and find its deadline by recursion through all scopes. The short
cuts for both use private names. A process takes the public ways until its first node has tried the short cuts, and for
good if Trio does not behave as they expect.

    to                             the public way                       the short cut
    park a caller                  `_park_publicly`                     `_park`
    find the deadline of a task    `trio.current_effective_deadline`    `_effective_deadline`
    give a handler its deadline    `_set_deadline`                      `_show_deadline`

`_show_deadline` lets the code in a scope see a deadline, but sets no timer in Trio's heap of deadlines. Most handlers
end without a wait, and so never need one. A `Parked` is any object with the field ``waiter``, for its parked task.

Invariant: no short cut is used before `_ShortCuts.take_if_sound` has checked it against the installed Trio.
"""

from __future__ import annotations

import math
import types
from contextlib import closing
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Literal

import outcome
import trio
from trio.lowlevel import Abort, current_task, reschedule, wait_task_rescheduled

from swimring._internal.fallbacks import note_fallback
from swimring.calls import EventLoop
from swimring.calls.streams.stream_sources import ThreadedFile
from swimring.calls.tasks.call_scopes import scopes_around
from swimring.calls.tasks.task_beside import wait_parent_ended
from swimring.net.threads import threads_for

from .held_turns import held_turns, hold_turns

if TYPE_CHECKING:
    from collections.abc import Callable, Generator
    from os import PathLike

    from swimring.calls import Parked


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


# A global of the module is quicker to look up than a member of an enum.
_SUCCEEDED: Final = Abort.SUCCEEDED


class _ParkingSpot:
    """A spot for one parked task, used again and again.

    `wait_task_rescheduled` makes six objects for each wait, only to yield a trap to Trio. That trap depends on nothing
    but the abort function. So a spot gets one trap for its own `_abort`, and `_park` yields it again for each wait.
    """

    __slots__ = ("parked", "trap")

    def __init__(self) -> None:
        self.parked: Parked | None = None
        waiting = wait_task_rescheduled(self._abort)  # noqa: ASYNC105 - only its first step is run
        self.trap: Any = waiting.send(None)
        waiting.close()

    def _abort(self, _raise_cancel: Callable[[], Any]) -> Abort:
        assert self.parked is not None
        self.parked.waiter = None
        return _SUCCEEDED


_MAX_FREE: Final = 1024
_free_spots: Final[list[_ParkingSpot]] = []


@types.coroutine
def _park(parked: Parked) -> Generator[Any, Any, None]:
    spot = _free_spots.pop() if _free_spots else _ParkingSpot()
    spot.parked = parked
    parked.waiter = current_task()
    result = yield spot.trap
    spot.parked = None
    if len(_free_spots) < _MAX_FREE:
        _free_spots.append(spot)
    result.unwrap()  # raises Cancelled


async def _park_publicly(parked: Parked) -> None:
    def abort(_raise_cancel: Callable[[], Any]) -> Abort:
        parked.waiter = None
        return _SUCCEEDED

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


def _show_deadline(scope: trio.CancelScope, deadline: float) -> None:
    scope._deadline = deadline  # noqa: SLF001 - there is no public way without the heap


def _set_deadline(scope: trio.CancelScope, deadline: float) -> None:
    scope.deadline = deadline


_timer_of: Final = attrgetter("_registered_deadline")
_was_cancelled: Final = attrgetter("_cancel_called")
_innermost_scope: Final = attrgetter("_cancel_status._scope")


class _ShortCuts:
    """The operations on cancel scopes that have a short cut. Each begins as its public way."""

    def __init__(self) -> None:
        self.is_checked = False
        self.preset_deadline: Callable[[trio.CancelScope, float], None] = _set_deadline
        """Shows a deadline to the code inside a scope. Nothing need be cancelled before `CancelScope.deadline` is set.

        Trio keeps each deadline in a heap, which costs more than a handler that does not wait.
        """
        self.timer_of: Callable[[trio.CancelScope], float] = attrgetter("deadline")
        """Returns when Trio cancels a scope, whatever `preset_deadline` shows."""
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
            is_sound = all(_try_scopes()) and _can_reuse_trap()
        except Exception:  # noqa: BLE001 - a private part can change in any way
            is_sound = False
        if not is_sound:
            note_fallback("trio", "calls cost up to three times as much")
            return
        self.timer_of = _timer_of  # first, because a node in another thread may be using them
        self.preset_deadline = _show_deadline
        self.was_cancelled = _was_cancelled
        self.innermost_scope = _innermost_scope
        object.__setattr__(TRIO, "deadline", _effective_deadline)  # it is frozen for programs
        object.__setattr__(TRIO, "park", _park)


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
        _show_deadline(outer, early)
        holds += [is_deadline(early), _timer_of(outer) == math.inf]
        outer.deadline = early  # this has to set the timer, although the deadline looks unchanged
        holds += [_timer_of(outer) == early, not _was_cancelled(outer)]
        inner.shield = True
        outer.cancel()
        holds += [is_deadline(late), _was_cancelled(outer)]
        inner.shield = False
        holds += [is_deadline(-math.inf)]
    return holds


def _can_reuse_trap() -> bool:
    """Return whether a wait yields a value that depends only on its abort function, and then unwraps an outcome."""
    spot = _ParkingSpot()
    with closing(wait_task_rescheduled(spot.trap.abort_func)) as waiting:  # noqa: ASYNC105 - run by hand
        if waiting.send(None) != spot.trap:
            return False
        try:
            waiting.send(outcome.Value(spot))
        except StopIteration as end:
            return end.value is spot
    return False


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
    deadline=trio.current_effective_deadline,
    wakeup=Wakeup,
    park=_park_publicly,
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
)
