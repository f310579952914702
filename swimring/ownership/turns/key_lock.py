"""The lock of one key, by which its calls run one after the other, in the order of their arrival.

One period of holding the lock is a *turn*, as in Orleans. This is no `trio.Lock`, because that belongs to the task that
acquired it. A turn belongs to a call, and has a positive number that no other turn of the cluster has. Whoever gets a
number has to `end` it, from any task. Ending it twice, or ending `NO_TURN`, does no harm.

A turn usually ends with its call. There are three exceptions:

    ``own.changes()``   `give_back` ends the turn early, or it would block the writes that the handler waits for
    ``own.turn()``      a *block* keeps the turn from `enter_block` to `leave_block`, even if it is given back meanwhile
    ``pure=True``       the turn ends before the commit. Until then, the call is *pipelined*
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Final, cast

import trio

from swimring.policies import OverloadProof
from swimring.rpc import IncomingCall, held_turns, hold_turns, turns_in_context
lazy from swimring.ownership.activation.activation import Activation

NO_TURN: Final = 0
"""The number of no turn."""
PASSED_ON: Final = -1
"""In place of a number between the end of a turn and the moment when the next task runs."""
BLOCK: Final = "turn()"
"""The name under which a block of ``own.turn()`` holds a turn of its own."""

_inner_turns: Final[ContextVar[tuple[int, ...]]] = ContextVar("swimring_inner_turns", default=())
"""Those of the blocks in which the current code runs, or its task was started: see `KeyLock.exclude_other_blocks`."""


class KeyLock:
    """The current turn of a key, and the tasks that wait for theirs.

    An idle key has to be small, so it shares the lock `UNUSED`, which answers questions but cannot be taken. Take the
    result of `Activation.open_lock` instead. That lock leaves its key again when no call needs it.
    """

    # Most calls find their key free, and make such an object. These defaults of the class save them the assignments.
    number = NO_TURN
    """The number of the current turn."""
    holder = ""
    """The name of the handler that has it."""
    blocks = 0
    """The blocks that keep the current turn."""
    _is_given_back = False
    """Whether the current turn ends with the last of these blocks."""
    _inner: KeyLock | None = None
    _queue: trio.lowlevel.ParkingLot | None = None
    _next: trio.lowlevel.Task | None = None
    """The task that was woken for the next turn, until it runs."""
    _proof: OverloadProof | None = None
    _pipelined = 0
    _commits_ended: trio.Event | None = None

    def __init__(self, key: Activation) -> None:
        self._key = key

    @property
    def is_free(self) -> bool:
        """Whether no task has a turn or waits for one."""
        return self.number == NO_TURN

    @property
    def is_mine(self) -> bool:
        """Whether the current task, or one that waits for it, has the turn."""
        return self.number in turns_in_context()

    def is_current(self, turn: int) -> bool:
        """Return whether ``turn`` has begun and not ended."""
        return turn == self.number != NO_TURN

    @property
    def waiting(self) -> int:
        """The number of tasks that wait for a turn."""
        return len(self._queue or ())

    @property
    def proof(self) -> OverloadProof:
        """The evidence on whether calls in this queue miss their deadlines, by which load control detects overload."""
        self._proof = self._proof or OverloadProof()
        return self._proof

    # ------------------------------------------------------------------------------------------------ taking and ending

    def take_free(self, holder: str) -> int:
        """Give the handler ``holder`` the turn of a free lock, and return its number."""
        table = self._key.table
        if table.turn_check is not None:
            table.turn_check.compare(self._key)
        self.number = table.next_turn()
        self.holder = holder
        return self.number

    async def take(
        self, holder: str, call: IncomingCall | None = None, *, waits_for_pipelined: bool, is_call: bool = True
    ) -> int:
        """Wait for the turn, and return its number; `NO_TURN` after `dismiss_queue`.

        Args:
            holder: the name of the handler, for the log.
            call: the call that waits, if it may be refused with `Overloaded` for waiting too long.
            waits_for_pipelined: whether to wait in the turn until no call is pipelined.
            is_call: False for work of the node itself. It is in no deadlock, and does not make a turn count as slow.
        """
        key = self._key
        take: Callable[[], Awaitable[int]] = partial(self._queue_up, holder)
        if is_call and not self.is_free:
            key.table.slow_turns.watch(self, key.owned.service, key.key)
            # The turns of the handlers that wait for this call, on any node. Without any, it can be in no cycle.
            outer_turns = held_turns() if call is None else call.turns
            if outer_turns:
                take = watch_for_deadlock(key, take, outer_turns, call)
        if call is None or self.is_free:
            turn = await take()
        else:
            turn = await call.wait_in_line(self, take, "key")
        # The search for deadlocks has to learn that the calls which still wait now wait for this turn.
        key.table.deadlocks.reminder_cycles.follow(key)
        if turn == NO_TURN:
            return NO_TURN
        # A crash can still undo the write of a pipelined call. Only a pure handler may see such a write: it touches
        # nothing but the key's state, so the crash undoes all that it does, too.
        if waits_for_pipelined and self._pipelined:
            self._commits_ended = trio.Event()
            try:
                await self._commits_ended.wait()  # in the turn, so that no further write gets ahead
            except BaseException:  # the caller gets no number to end, and the key would stay locked
                self.end(turn)
                raise
        if key.table.turn_check is not None:
            key.table.turn_check.compare(key)
        return turn

    async def _queue_up(self, holder: str) -> int:
        if self.number != NO_TURN:
            if self._queue is None:
                self._queue = trio.lowlevel.ParkingLot()
            await self._queue.park()
            # `end` names the task that it wakes. Any other was woken by `dismiss_queue`.
            if self._next is not trio.lowlevel.current_task():
                return NO_TURN
            self._next = None
        self.number = self._key.table.next_turn()
        self.holder = holder
        return self.number

    def end(self, turn: int) -> None:
        """Pass the turn on to the first task that waits, unless ``turn`` has ended already."""
        if turn != self.number or turn == NO_TURN:
            return
        key = self._key
        is_inner = key.lock is not self
        if key.table.turn_check is not None and not is_inner:
            key.table.turn_check.remember(key)
        self.blocks = 0
        self._is_given_back = False
        self._inner = None
        if self._queue:
            (self._next,) = self._queue.unpark()
            self.number = PASSED_ON  # a call that arrives before that task runs must not find the lock free
            return
        self.number = NO_TURN
        if self._pipelined:
            self.holder = ""
            self._proof = None  # it is about a queue that has ended
        elif not is_inner:
            key.drop_lock()

    def dismiss_queue(self) -> None:
        """Let `take` return `NO_TURN` to all tasks that wait. The current turn goes on."""
        if self._queue is not None:
            self._queue.unpark_all()

    # --------------------------------------------------------------------------------------------- the three exceptions

    def give_back(self) -> None:
        """End the current turn as soon as no block keeps it."""
        self._is_given_back = True
        if not self.blocks:
            self.end(self.number)

    def enter_block(self) -> int:
        """Keep the current turn until `leave_block`, and return its number."""
        self.blocks += 1
        return self.number

    def leave_block(self, turn: int) -> None:
        """End a block that has kept ``turn``."""
        if self.is_current(turn):
            self.blocks -= 1
            if self._is_given_back and not self.blocks:
                self.end(turn)

    @property
    def ends_with_block(self) -> bool:
        """Whether the current code is in the last block that keeps a turn which was given back."""
        return self._is_given_back and self.blocks == 1 and self.is_mine

    @asynccontextmanager
    async def exclude_other_blocks(self) -> AsyncIterator[None]:
        """Wait for the blocks of the other tasks that share the current turn. That turn may end meanwhile.

        Each turn has an *inner* lock for the blocks in it, and that has one for the blocks in these.
        """
        key = self._key
        held = _inner_turns.get()
        lock = self._inner_lock(held)
        if not lock.is_free:
            key.table.slow_turns.watch(lock, key.owned.service, key.key)
        turn = await lock._queue_up(BLOCK)  # noqa: SLF001 - of this class
        _inner_turns.set((*held, turn))
        try:
            yield
        finally:
            lock.end(turn)
            _inner_turns.set(held)

    def _inner_lock(self, held: tuple[int, ...]) -> KeyLock:
        inner = self._inner = self._inner or KeyLock(self._key)
        return inner._inner_lock(held) if inner.number in held else inner  # noqa: SLF001 - of this class

    def begin_pipelined(self) -> None:
        """Count a call that is about to end its turn before its commit. `end_pipelined` has to follow."""
        self._pipelined += 1

    def end_pipelined(self) -> None:
        """Note that such a commit has ended."""
        self._pipelined -= 1
        if self._pipelined:
            return
        if self.is_free:
            self._key.drop_lock()
        elif self._commits_ended is not None:
            self._commits_ended.set()


UNUSED: Final = KeyLock(cast("Activation", None))


@asynccontextmanager
async def in_turn(key: Activation, *, is_call: bool = True) -> AsyncIterator[bool]:
    """Run a block with the lock of ``key``, and yield whether that is a new turn. ``is_call`` is False for the node."""
    await trio.lowlevel.checkpoint_if_cancelled()
    turns_before = held_turns()
    async with key.lock.exclude_other_blocks() if key.lock.number in turns_before else nullcontext():
        is_new = key.lock.number not in turns_before  # else taking it would deadlock
        if is_new:
            await _take_for_block(key, is_call=is_call)
        lock = key.lock
        turn = lock.enter_block()
        if key.resources is not None:
            key.resources.note_block(turn)
        if is_new:
            lock.give_back()  # so it ends with the block
            hold_turns((*turns_before, turn))
        try:
            if key.resources is not None and not key.resources.is_open:
                # The exit may have cancelled this task since it was woken for its turn.
                await trio.lowlevel.checkpoint_if_cancelled()
            yield is_new
        finally:
            lock.leave_block(turn)
            if not is_new and not lock.is_current(turn):  # it was given back in the block
                turns_before = tuple(other for other in turns_before if other != turn)
            hold_turns(turns_before)


async def _take_for_block(key: Activation, *, is_call: bool) -> None:
    while not key.lease.is_closed:
        if await key.open_lock().take(BLOCK, waits_for_pipelined=True, is_call=is_call) != NO_TURN:
            return
        # A move has dismissed the queue. That is meant for calls that have not begun: a handler may still finish.
    raise key.lost()


def watch_for_deadlock[T](
    key: Activation, wait: Callable[[], Awaitable[T]], outer_turns: tuple[int, ...], call: IncomingCall | None
) -> Callable[[], Awaitable[T]]:
    """Return ``wait`` in a form that the search for deadlocks sees, and can end with `InvalidRequest`."""
    # The search spares a call whose deadline is near, which ends its cycle anyway. Read the deadline here.
    # The wait itself runs in a further cancel scope, which limits the time in the queue, and whose deadline would
    # be mistaken for the caller's.
    deadline = trio.current_effective_deadline()
    if call is not None:  # a call that has not waited yet may lack the scope of its deadline
        deadline = min(deadline, call.deadline)
    return partial(key.table.deadlocks.wait, key, outer_turns, wait, deadline)
