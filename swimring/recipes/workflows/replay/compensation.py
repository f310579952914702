"""Notice whether a workflow that fails has *compensated*, as in a saga: undone its steps by further steps.

``retry`` replays a failed run and lets it go on. After a refund, it would ship goods that are no longer paid for. The
program does not mark its compensations. So each step or call counts as one that was asked for while the error with
which the function ends was being handled: in ``except``, in ``finally`` or in an exit stack.

    except OutOfStock:                          except Declined:
        await run.step(refund, receipt)             await run.step(charge, other_card)
        raise                                   await run.step(ship, typo)
    has compensated, so `retry` is refused      ends with an unrelated error, so `retry` continues it
"""

import sys
from collections.abc import Iterator

import trio
from trio.lowlevel import Task

from swimring.service.recipe_interface import errors_held_by, leaves_of


class Compensations:
    """The errors of one invocation during whose handling a step or call was asked for."""

    def __init__(self) -> None:
        self._handled: dict[int, BaseException] = {}
        """By `id`, because an error may define equality. Holding each error keeps its id unique."""

    def note_effect(self, task: Task, root: Task | None) -> None:
        """Note that the current ``task`` asks for a step or call. ``root`` is the first task of the workflow."""
        for handled in _errors_in_hand(task, root):
            for leaf in leaves_of(handled):
                self._handled[id(leaf)] = leaf

    def were_made_for(self, error: BaseException) -> bool:
        """Return whether a step or call was made while ``error``, with which the function ended, was on its way out."""
        has_cleaned_up_after_cancel = any(isinstance(handled, trio.Cancelled) for handled in self._handled.values())
        if isinstance(error, BaseExceptionGroup) and has_cleaned_up_after_cancel:
            return True  # the error has cancelled a sibling, which never saw the error itself
        return not _ids_of_related(error).isdisjoint(self._handled)


def _errors_in_hand(task: Task, root: Task | None) -> Iterator[BaseException]:
    """Yield the error that the current ``task`` handles, and those that the tasks above it hold."""
    handled = sys.exception()
    if handled is not None:
        yield handled
    while task is not root and task.parent_nursery is not None:
        nursery = task.parent_nursery
        task = nursery.parent_task
        # A failing nursery holds its error too, but its children only go on with their work.
        if not nursery.cancel_scope.cancel_called:
            yield from errors_held_by(task)


def _ids_of_related(error: BaseException) -> set[int]:
    """Return the ids of ``error`` and of its members, causes and contexts at any depth."""
    related = set[int]()
    left: list[BaseException | None] = [error]
    while left:
        current = left.pop()
        # An error that the program was handling when it called `trio.run` is the context of all others.
        if current is None or current is sys.exception() or id(current) in related:
            continue
        related.add(id(current))
        left += [current.__cause__, current.__context__]
        if isinstance(current, BaseExceptionGroup):
            left += current.exceptions
    return related
