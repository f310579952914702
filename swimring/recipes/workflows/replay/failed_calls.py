"""Finds the calls that ``retry`` repeats: those with whose errors the replay of a failed run ends.

    await run.step(charge)              the journal:  1 charge returned
    await run.call(issue, order)                      2 issue raised KeyError     `RunState.repeated` has the 2
                                                      3 issue returned            after the operator's ``retry``

A journal only grows. So the failed entry stays, and later replays pass over it. A call whose error the workflow has
caught is never repeated: the run has acted on that error.
"""

from collections import defaultdict

from swimring.recipes.workflows.run_state import Entry
from swimring.service.recipe_interface import leaves_of


class FailedCalls:
    """The entries of the calls that have failed, as one replay has read them."""

    def __init__(self) -> None:
        self._entries = defaultdict[str, list["Entry"]](list)
        """By the id of their operation. A call that was repeated has several."""
        self._errors: dict[int, tuple[BaseException, str]] = {}
        """By its `id`, each error that the function has got, and its operation. Holding it keeps that id unique."""

    def note(self, entry: Entry, error: BaseException | None) -> None:
        """Note the entry of a failed call, and the ``error`` that the function gets; None if it is passed over."""
        self._entries[entry.id].append(entry)
        if error is not None:
            self._errors[id(error)] = error, entry.id

    def behind(self, raised: BaseException) -> list[list[Entry]]:
        """Return the entries of each call whose error is ``raised``, a member of it, or the cause of one."""
        errors = [error for leaf in leaves_of(raised) for error in (leaf, leaf.__cause__)]
        failed = dict.fromkeys(self._errors[id(error)][1] for error in errors if id(error) in self._errors)
        return [self._entries[operation_id] for operation_id in failed]
