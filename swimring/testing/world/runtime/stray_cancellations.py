"""Turn a stray `trio.Cancelled`, one that has outlived its cancel scope, into an error of the test.

A library can let one escape. The next nursery then skips the rest of its block, and the test passes:

    stray Cancelled -> the nursery cancels itself, as for any error -> its scope catches the Cancelled

So each nursery of a test checks the errors that it gets: the cluster's, a fixture's, and that of an open call alike.
The nurseries inside of a simulated process behave as they do in a real one.
"""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any, Final
from weakref import WeakSet

import trio

from swimring._internal.nested_errors import leaves_of

from .killed_tasks import is_unwinding
from .task_gate import host_of
from .trio_internals import scheduler

_add_error: Final[Any] = getattr(trio.Nursery, "_add_exc", None)
"""The method by which a nursery gets the error of its block or of a task."""
_threads: Final[list[int]] = []
"""The thread of each open block of `checking_nurseries`."""
_watched: Final = WeakSet[trio.Nursery]()
"""The nurseries that are checked although they belong to a simulated process."""


class StrayCancellation(AssertionError):
    """A `trio.Cancelled` was raised where no scope is cancelled."""


def is_cancellation(error: BaseException) -> bool:
    """Return whether ``error`` is a `trio.Cancelled`, or a group of nothing else."""
    return all(isinstance(leaf, trio.Cancelled) for leaf in leaves_of(error))


def stray_in(error: BaseException, place: trio.Nursery | trio.lowlevel.Task) -> StrayCancellation | None:
    """Return the failure to raise if ``error`` is a cancellation, and no scope around ``place`` is cancelled."""
    if _is_in_cancelled_scope(place) or not is_cancellation(error):
        return None
    stray = StrayCancellation("a trio.Cancelled has escaped its scope, and would have skipped a part of the test")
    stray.__cause__ = error
    return stray.with_traceback(error.__traceback__)


def _is_in_cancelled_scope(place: Any) -> bool:
    # Shields do not count, because a clean-up may set a shield while a proper cancellation passes.
    status = place._cancel_status
    while status is not None and not status._scope._cancel_called:
        status = status._parent
    return status is not None


@contextlib.contextmanager
def checking_nurseries() -> Iterator[None]:
    """Let the test's nurseries in this thread raise `StrayCancellation` within the block. Blocks may overlap."""
    thread = threading.get_ident()
    _threads.append(thread)
    scheduler.Nursery._add_exc = _add_checked_error
    try:
        yield
    finally:
        _threads.remove(thread)
        if not _threads:
            scheduler.Nursery._add_exc = _add_error


def watch_nursery(nursery: Any) -> list[BaseException]:
    """Check a nursery that runs the test's code inside of a process. Return the list in which its errors arrive."""
    _watched.add(nursery)
    errors: list[BaseException] = nursery._pending_excs
    return errors


def _add_checked_error(nursery: trio.Nursery, error: BaseException, *args: object, **kwargs: object) -> None:
    stray = stray_in(error, nursery)
    if stray is not None and _is_of_test(nursery):
        error = stray
    _add_error(nursery, error, *args, **kwargs)


def _is_of_test(nursery: trio.Nursery) -> bool:
    if threading.get_ident() not in _threads or is_unwinding():  # killed tasks unwind by a stray cancellation
        return False
    return nursery in _watched or host_of(nursery.parent_task) is None
