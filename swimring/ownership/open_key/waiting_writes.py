"""The tasks whose writes wait behind the commit that is in flight.

No task exists for commits. As in the group commit of MySQL, the first writer is the *leader*: its own task makes the
commit for all. So the leader can be cancelled, and the others must neither hang nor return as if they were committed:

    write 1 --- commit(1) ---X        its caller has left; the backend may have stored the state, or not
       write 2 ... waits ...  wakes, becomes the leader --- commit(2) ---> committed, with the change of write 1
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from swimring.rpc import TRIO

if TYPE_CHECKING:
    from collections.abc import Callable

    from swimring.errors import Overloaded


class _Write:
    __slots__ = ("number", "refusal", "waiter")

    def __init__(self, number: int) -> None:
        self.number = number
        self.refusal: Overloaded | None = None
        self.waiter: Any = None
        """Its task, from `TRIO.park` until that task is woken or cancelled."""


class WaitingWrites(dict[_Write, None]):
    """The writes that have no outcome yet, in the order of their numbers."""

    __slots__ = ()

    async def wait(self, number: int, has_leader: Callable[[], bool]) -> bool:
        """Wait for the commits of others. Return True if one contained the write ``number``, False to lead the next.

        Raises:
            Overloaded: the write was refused.
        """
        write = _Write(number)
        self[write] = None
        try:
            # Between the wake-up of this task and its next step, a new write may have taken the lead.
            while write in self and has_leader():
                await TRIO.park(write)
            if write.refusal is not None:
                raise write.refusal.with_traceback(None)  # all writes share it, and each would add to its traceback
            return write not in self
        finally:
            self.pop(write, None)

    def release(self, through: int, refusal: Overloaded | None = None) -> None:
        """End the wait of the writes up to the number ``through``, which were committed or got a ``refusal``."""
        for write in [one for one in self if one.number <= through]:
            del self[write]
            write.refusal = refusal
            if write.waiter is not None:
                TRIO.wake(write)

    def wake_leader(self) -> None:
        """Let the first task that waits make the next commit."""
        for write in self:
            if write.waiter is not None:  # a task that was cancelled a moment ago is still listed, but will not lead
                TRIO.wake(write)
                return
