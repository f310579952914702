"""The event loop as an argument: what calls and streams wait with, on Trio as on asyncio."""

from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import AbstractAsyncContextManager
from os import PathLike
from types import TracebackType
from typing import Any, Literal, Protocol

from swimring._internal.upkeep import OnSkip, Upkeep
from swimring._internal.value_class import value_class
from swimring.errors import failure_in


class Scope(Protocol):
    """A cancel scope."""

    deadline: float
    """When it is cancelled, by the clock of the event loop."""
    shield: bool
    """Whether it keeps out the cancellations of the scopes around it."""

    @property
    def cancelled_caught(self) -> bool:
        """Whether the block ended because the scope was cancelled."""

    def cancel(self) -> object:
        """Cancel what runs in the block."""

    def __enter__(self) -> Any:
        """Begin."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None, /
    ) -> bool | None:
        """End; catch the cancellation of this scope."""


class MakeScope(Protocol):
    """Makes a cancel scope."""

    def __call__(self, *, deadline: float = ..., shield: bool = ...) -> Scope:
        """Return a scope that ends at ``deadline`` and is shielded from those around it, or not."""


class Nursery(Protocol):
    """The owner of some tasks: a nursery of Trio, a task group of anyio."""

    @property
    def cancel_scope(self) -> Scope:
        """The scope around all its tasks."""

    def start_soon(self, function: Callable[..., Any], /, *args: Any, name: object = None) -> object:
        """Run ``function`` as a task."""


class Event(Protocol):
    """An event that happens once."""

    def set(self) -> object:
        """Wake all tasks that wait."""

    async def wait(self) -> Any:
        """Wait until `set` is called."""


class Wakeup(Protocol):
    """Wakes one task, again and again. A wake-up that comes before the task waits is kept."""

    def wake(self) -> None:
        """Wake the task that waits, or the next one that will."""

    async def wait(self) -> None:
        """Wait for `wake`; return at once if it was called since the last time."""


class OpenFile(Protocol):
    """Opens a file without blocking: `trio.open_file`, `anyio.open_file`."""

    def __call__(self, file: PathLike[str], mode: Literal["rb"], /) -> Awaitable[Any]:
        """Return the file, to be used in an async with block."""
        ...


class Parked(Protocol):
    """What a task waits on by itself: an `OutgoingCall`."""

    waiter: Any
    """The task or future to wake; None while no task waits."""


def _leave_to_owner(_scope: Scope) -> None:
    """Do nothing: on Trio, only the task that has entered a scope may end it."""


def _cannot_tell() -> bool:
    """Return True: asyncio can cancel a task without any scope."""
    return True


@value_class
class EventLoop:
    """The functions and types of one event loop."""

    checkpoint: Callable[[], Awaitable[object]]
    """Let other tasks run, and raise if cancelled."""
    checkpoint_if_cancelled: Callable[[], Awaitable[object]]
    """Raise if cancelled. Waiting, or `checkpoint`, has to follow."""
    now: Callable[[], float]
    """The clock, in seconds."""
    time_slept: Callable[[], float]
    """The seconds for which the machine has slept so far, and `now` has stood."""
    deadline: Callable[[], float]
    """The earliest deadline of the scopes around the current task."""
    wakeup: Callable[[], Wakeup]
    """Make a `Wakeup`."""
    park: Callable[[Parked], Awaitable[object]]
    """Wait until `wake` is called with the same object. Half the cost of an event; for one task."""
    wake: Callable[[Parked], None]
    """Wake the task that waits in `park`. The caller has checked that ``waiter`` is not None."""
    closed: type[Exception]
    """Raised by what is used after this side has closed it."""
    too_slow: type[Exception]
    """Raised when the time limit of a call is over."""
    busy: Callable[[], Exception]
    """Make the error for a second task that sends on a stream."""
    cancelled: Callable[[], type[BaseException]]
    """Return the exception that a cancelled task meets."""
    scope: MakeScope
    """Make a cancel scope."""
    nursery: Callable[[], AbstractAsyncContextManager[Nursery]]
    """Open a nursery."""
    sleep_until: Callable[[float], Awaitable[object]]
    """Wait until that time."""
    event: Callable[[], Event]
    """Make an event for any number of tasks."""
    open_file: OpenFile
    """Open a file without blocking."""
    current_task: Callable[[], Hashable]
    """Return what identifies the current task."""
    held_turns: Callable[[], tuple[int, ...]] = tuple
    """Return the ids of the key locks (turns) whose holders wait for the current task.

    They travel with the task's calls, so that a call back to one of those keys is refused instead of deadlocking.
    """
    hold_turns: Callable[[tuple[int, ...]], object] = tuple
    """Set those ids for the current task. A client holds no key locks, so the default, `tuple`, has no effect."""
    upkeep: type[Upkeep] = Upkeep
    """Mark a periodic wait that a simulation may postpone. Only for swimring's ready-made services (recipes)."""
    on_skip: type[OnSkip] = OnSkip
    """Learn of the time that a simulation skips. Only for the recipes of swimring."""
    keep_scopes: Callable[[], Sequence[Any]] | None = None
    """Return the scopes around the current task, for `CallScopes`. None if the event loop hides them."""
    watch_scopes: Callable[[], Callable[[], Sequence[Any]]] | None = None
    """Return a function by which any task can list the scopes that are around the current task at that time."""
    end_of_channel: type[Exception] = EOFError
    """Raised by ``receive`` after the last item."""
    take_over: Callable[[Scope], None] = _leave_to_owner
    """Let the current task end the scope around a block of the application, which another task may have entered."""
    wait_parent_ended: Callable[[], Awaitable[None]] | None = None
    """Wait until the task that has opened the current task's nursery has ended. None if another one may close that."""
    is_cancelled: Callable[[], bool] = _cannot_tell
    """Return False if the current task is certainly not cancelled, so that `cancelled` is an error of its code."""

    def boot_time(self) -> float:
        """Return `now` plus the machine's sleep. The age of a call counts it, since its owner forgets meanwhile."""
        return self.now() + self.time_slept()

    def failure_in(self, error: BaseException) -> tuple[Exception | None, BaseException | None]:
        """Split what a function of the application raised: see `swimring.errors.failure_in`."""
        return failure_in(error, self.cancelled(), is_cancelled=self.is_cancelled())
