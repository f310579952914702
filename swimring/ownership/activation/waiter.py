"""A call that has not begun, as the claim, the load and the setup of its key see it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from swimring._internal.call_id import IdKind, kind_of
from swimring.errors import CallError
from swimring.ownership.deduplication.answers import answers_of

if TYPE_CHECKING:
    from types import TracebackType

    from swimring.identity import CallId
    from swimring.ownership.group_commit.open_state import OpenState


class Waiter:
    """Whether a call needs the key's state, and the error that it has to raise. `WaitingCall` adds its waits."""

    __slots__ = ("_call_id", "_failure", "_is_repeated", "_is_start", "outer_turns")

    def __init__(self, outer_turns: tuple[int, ...], call_id: CallId | None, *, is_start: bool) -> None:
        """``call_id`` is that of a transaction."""
        self.outer_turns: Final = outer_turns
        self._call_id = call_id
        self._is_start = is_start
        self._failure: tuple[Exception, TracebackType | None] | None = None
        self._is_repeated: bool | None = None
        """Whether `look_for_answer` has found one; None before it has looked."""

    @property
    def needs_state(self) -> bool:
        """Whether a key without a state has to load one for this call. Starts and answers outlast a deletion."""
        return self._failure is None and not self._is_repeated and not self._is_start

    def fail(self, error: Exception) -> None:
        """Let the call raise the error of a claim or a load when its present wait ends."""
        # All waiting calls raise the same object, and each raise would add to its traceback.
        self._failure = error, error.__traceback__

    @property
    def may_be_repeated(self) -> bool:
        """Whether an earlier delivery of this call may have run, and `look_for_answer` has yet to look."""
        call_id = self._call_id
        if call_id is None or self._is_repeated is not None:
            return False
        return call_id.age is not None or kind_of(call_id) is not IdKind.NUMBERED

    async def look_for_answer(self, working: OpenState) -> None:
        """End `needs_state` if the key has the answer of an earlier delivery of this call, or has forgotten it."""
        assert self._call_id is not None
        self._is_repeated = False
        try:
            self._is_repeated = await answers_of(working).has_answer(self._call_id, working.key)
        except CallError as error:
            self.fail(error)
