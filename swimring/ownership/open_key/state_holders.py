"""Handlers that run beside others in one key, and may hold its state in a variable while they wait.

An undo, and the first call after a deletion, put another object in the place of the state:

    deposit                        withdraw, with once=True
    account = own.state
    waits                          own.state.cents -= 5000, and raises: the undo decodes a new object
    account.cents += 100           this change is in an object that no write stores

Invariant: a handler whose change is in a replaced object neither writes nor answers. It gets `OwnershipLost`, so a call
with ``once=True`` and a reminder run again. A handler that reads ``own.state`` anew is not disturbed.

Python does not report who changes an object. So a replaced object is encoded before and after each *step* of a handler
that has read it, which is its code from one wait to the next. Until an object is replaced, nothing is encoded.

A handler with a turn needs no holder. It gets one when it gives the turn back, and so does each stream of a `Reply`.
No record says what was read before that, so these holders *inherit* the object that was the state then.
They stop watching it at a deletion: the deleting call may use the object up, and their change counts as made before.
"""

from __future__ import annotations

import types
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

import trio

from swimring.errors import OwnershipLost
from swimring.service import Reply

from .change_feed import is_immutable
from .working_state import Holders

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Generator

    from .kept_state import KeptState

T = TypeVar("T")

DELETED: Final = "the key was deleted while the handler ran"
_REPLACED: Final = "the state was replaced while the handler held it: read own.state anew after each await"
_MOST_REPLACED: Final = 8
"""Replaced objects that are watched for one handler. Beyond that, these are the first ones and the last."""

_ticket: Final[ContextVar[object]] = ContextVar("swimring holder", default=None)
"""Names the holder in all tasks and threads of its handler. A context can outlive the key, so it has no `Holder`."""


@types.coroutine
def run_in_steps(
    running: Awaitable[Any], on_wait: Callable[[], None], on_resume: Callable[[], None]
) -> Generator[Any, Any, Any]:
    """Await ``running``, and call the two functions around each of its waits."""
    steps: Any = running.__await__() if hasattr(running, "__await__") else running  # this generator has none
    resume, sent = steps.send, None
    while True:
        try:
            trap = resume(sent)
        except StopIteration as ended:
            return ended.value
        on_wait()
        try:
            resume, sent = steps.send, (yield trap)
        except BaseException as error:  # noqa: BLE001 - the handler gets it from its await
            resume, sent = steps.throw, error
        on_resume()


class _Replaced:
    """An object that has been the state. All handlers that have read it share this record."""

    def __init__(self, state: object, dump: Callable[[Any], bytes]) -> None:
        self.state = state
        self._dump = dump
        self._content = self._read()
        self._blames_all = False

    def _read(self) -> object:
        for show in self._dump, repr:  # the object may have been replaced because it cannot be encoded
            with suppress(Exception):
                return show(self.state)
        return object()

    def blames(self, *, in_step: bool) -> bool:
        """Return whether the asking handler may have changed the object."""
        content = self._read()
        has_changed = content != self._content
        self._content = content
        if has_changed and not in_step:  # by a task or a thread that any of the handlers may have started
            self._blames_all = True
        return has_changed or self._blames_all


class HoldingReply(Reply[Any]):
    """A reply with the objects that its handler may have given to its streams, which begin later."""

    __slots__ = ("replaced", "state")

    def __init__(self, reply: Reply[Any], state: object, replaced: tuple[_Replaced, ...]) -> None:
        super().__init__(reply.value, reply.sources)
        self.state, self.replaced = state, replaced


def pass_to_streams(result: T, kept: KeptState) -> T:
    """Return the result of the current handler, which has just ended; as a `HoldingReply` if it has streams."""
    if isinstance(result, Reply) and result.sources and not isinstance(result, HoldingReply):
        kept.set_holders(holders := cast("_ByTicket", kept.holders or _NO_HOLDERS))
        holder = holders.get(_ticket.get())
        return cast("T", HoldingReply(result, kept.live_object, holder.replaced if holder else ()))
    return result


class Holder:
    """One run of a handler beside others, with the objects that it has got as the state."""

    __slots__ = (
        "_before", "_ends_with_key", "_has_changed_deleted", "_in_step", "_inherited", "_is_behind", "_is_joined",
        "_is_once", "_kept", "_last_write", "_state", "failure", "replaced",
    )  # fmt: skip

    def __init__(self, kept: KeptState, *, is_once: bool = False, ends_with_key: bool = False) -> None:
        """A reminder ``ends_with_key``: it stores nothing after another call has deleted the key."""
        self._kept = kept
        self._is_once, self._is_joined = is_once, False
        self._ends_with_key = ends_with_key
        self._state: object = None
        self._inherited: object = None
        self.replaced: tuple[_Replaced, ...] = ()
        self._is_behind = False
        """Whether the last object that it has read was replaced."""
        self._in_step = True
        self._last_write = kept.log.last
        """The state of the last write when its last step began."""
        self._before: tuple[bytes, int, int, int] | None = None
        """For a step that may have to be undone: the state, and the numbers of edits, starts and writes."""
        self._has_changed_deleted = False
        self.failure = ""
        """Why it may store nothing more; empty while it may."""

    @classmethod
    def join(cls, kept: KeptState, handler: trio.lowlevel.Task) -> None:
        """Watch a running ``handler`` that gives its turn back, until `Holders.leave`, unless it has a holder.

        Its steps cannot be told apart any more, so each change of a replaced object counts as its own.
        """
        holders = cast("_ByTicket", kept.holders or {})
        if _ticket.get() not in holders and handler not in holders:
            holder = cls(kept)
            holder._is_joined, holder._in_step, holder._inherited = True, False, kept.live_object
            holder._register(handler)
            if handler is not trio.lowlevel.current_task():
                handler.context.run(_ticket.set, handler)

    def inherit(self, reply: HoldingReply) -> None:
        """Take over the objects of the handler that has returned ``reply``, for one of its streams."""
        self._inherited, self.replaced = reply.state, reply.replaced
        if reply.state is not self._kept.live_object:
            self.lose_object({})

    def _register(self, ticket: object) -> None:
        _ticket.set(ticket)
        holders = cast("_ByTicket", self._kept.holders or _ByTicket())
        holders[ticket] = self
        self._kept.set_holders(holders)

    def unregister(self, ticket: object) -> None:
        """Stop getting reports about the key."""
        holders = cast("_ByTicket", self._kept.holders)
        del holders[ticket]
        self._kept.set_holders(holders or _NO_HOLDERS)

    async def run(self, handling: Awaitable[T]) -> T:
        """Await the handler; raises as `check` in place of its result or its error."""
        self._register(ticket := object())
        try:
            value: T = await run_in_steps(handling, self._end_step, self._begin_step)
        except Exception:
            self._check_outcome()
            raise
        else:
            self._check_outcome()
            return pass_to_streams(value, self._kept)
        finally:
            self.unregister(ticket)
            self._end_step()

    def _check_outcome(self) -> None:
        if self._is_once and self._is_behind:  # its outcome may rest on a change that was undone, or on a deleted state
            self._fail()
        self.check()

    def check(self) -> None:
        """Raise `OwnershipLost` if the handler may neither write nor answer."""
        self._look_for_changes()
        if self.failure:
            raise OwnershipLost(self.failure, key=self._kept.key)

    def _fail(self) -> None:
        self.failure = self.failure or _REPLACED

    def _look_for_changes(self) -> None:
        for one in self.replaced:
            if one.blames(in_step=self._in_step):
                self._fail()

    def _begin_step(self) -> None:
        kept, log = self._kept, self._kept.log
        self._last_write = log.last
        if self.replaced or self.failure or not log.is_usable:
            self._look_for_changes()
            self._before = kept.try_encoded(), kept.record_position, len(log.starts), log.begun
        self._in_step = True

    def _end_step(self) -> None:
        if self._before is not None:
            kept = self._kept
            state, edits, starts, writes = self._before
            self._before = None
            self._look_for_changes()
            has_changed = kept.try_encoded() != state
            if kept.log.begun != writes:
                self._has_changed_deleted = False
            elif self.failure:  # records and starts must not be stored without the change that they belong to
                kept.undo_edits(edits)
                kept.log.drop_starts(keep=starts)
                if state and has_changed:
                    kept.restore(state)
            elif not kept.log.is_usable and (has_changed or kept.record_position != edits):
                self._has_changed_deleted = True
        self._in_step = False

    def hold(self, state: object, *, is_read: bool) -> None:
        """Record that the handler reads or assigns ``state``; raises as `check`."""
        if not is_read and any(one.state is state for one in self.replaced):
            self._fail()
        # A handler that can store nothing must not act on the state of later calls: it could pay that balance out.
        if self.failure and self._kept.log.is_usable:
            self.check()
        # Without steps, a handler that only reads cannot be told from one whose change an invalid state takes along.
        self._state, self._inherited = (None, state) if self._is_joined else (state, None)
        self._is_behind = self._is_behind and not is_read

    def lose_key(self) -> None:
        """React to a deletion by another call."""
        if self._ends_with_key:
            self.failure = DELETED

    def lose_unwritten_changes(self) -> None:
        """Fail if the deleted or invalid state that is being dropped may have a change of the handler."""
        # An invalid state cannot be compared, so each handler that has run since the last write may have changed it.
        has_run_since = self._last_write == self._kept.log.last
        if self._has_changed_deleted or (self._kept.log.is_usable and has_run_since and self._state is not None):
            self._fail()

    def lose_object(self, replaced: dict[int, _Replaced | None]) -> None:
        """Begin to watch the object that the handler has got last. ``replaced`` has those of the others, by id."""
        state = self._inherited if self._state is None and self._kept.log.is_usable else self._state
        self._state = self._inherited = None
        if id(state) not in replaced:
            replaced[id(state)] = None if is_immutable(state) else _Replaced(state, self._kept.owned.dump)
        if (watched := replaced[id(state)]) is not None:
            self.replaced = (*self.replaced[: _MOST_REPLACED - 1], watched)
            self._is_behind = True


def checked_result(result: T, kept: KeptState) -> T:
    """Return the result of the current handler, which may have given its turn back; raises as `Holder.check`."""
    result = pass_to_streams(result, kept)
    if kept.holders:
        kept.holders.leave(answers=True)
    return result


async def run_attempt(kept: KeptState, handling: Awaitable[object], *, is_alone: bool) -> None:
    """Await the handler of a reminder; raises as `Holder.check`. One that ``is_alone`` may give its turn back."""
    has_returned = False
    try:
        await (handling if is_alone else Holder(kept, ends_with_key=True).run(handling))
        has_returned = True
    finally:
        if kept.holders:
            kept.holders.leave(answers=has_returned)


class _ByTicket(dict[object, Holder], Holders):
    """The holders of one key, by their tickets. Code outside of their handlers is not restricted."""

    def leave(self, *, answers: bool) -> None:
        if holder := self.get(handler := trio.lowlevel.current_task()):
            holder.unregister(handler)
            if answers:
                holder.check()

    def check(self) -> None:
        if holder := self.get(_ticket.get()):
            holder.check()

    def hold(self, state: object, *, is_read: bool) -> None:
        if holder := self.get(_ticket.get()):
            holder.hold(state, is_read=is_read)

    def lose_key(self) -> None:
        for ticket, holder in self.items():
            if ticket is not _ticket.get():
                holder.lose_key()

    def lose_object(self, *, drops_changes: bool) -> None:
        replaced: dict[int, _Replaced | None] = {}
        for holder in self.values():
            if drops_changes:
                holder.lose_unwritten_changes()
            holder.lose_object(replaced)


_NO_HOLDERS: Final = _ByTicket()
"""Stays empty. Unlike None, it lets an undo spare an unchanged object, for the streams that have yet to begin."""
