"""All that a call has to do with workflows. It concerns only keys whose handlers can start a workflow run.

Such a handler sets a start, so that a crash cannot lose the run. The next write stores it, and it arrives as a call.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

import trio

from swimring.service import REMINDER_COMMAND

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from swimring.rpc import IncomingCall

    from .activation import Activation

T = TypeVar("T")


def is_start(activation: Activation, name: str) -> bool:
    """Return whether the handler ``name`` is that of a start, which needs neither a state nor a turn."""
    if not name.startswith(REMINDER_COMMAND):
        return False
    return activation.owned._is_start(name.removeprefix(REMINDER_COMMAND))  # noqa: SLF001 - no program needs it


def commit_starts_after(activation: Activation, handling: Awaitable[T]) -> Awaitable[T]:
    """Await a plain handler, and then commit the starts for which it has made no write."""
    return activation.reminder_runs.starts.commit_after(handling)


async def wait_for_runs(activation: Activation, turn: int, name: str, call: IncomingCall | None) -> None:
    """End ``turn``, and let the answer of the handler ``name`` wait a moment until the runs that it started exist."""
    if not activation.log.reminders:
        return
    if name.startswith(REMINDER_COMMAND):
        return  # it would wait for itself: a key runs its reminders, and so its starts, one after the other
    activation.table.turns.end(activation, turn)
    deadline = trio.current_effective_deadline()
    if call is not None:
        deadline = min(deadline, call.deadline)
    await activation.reminder_runs.starts.wait_runs_exist(deadline)
