"""The calls that wait while a key is opened, and the time limit of the load that makes its first state for them.

A key opens in two steps: this node claims its lease, and then ``initial`` makes a state if none is stored.

A load is cancelled once all calls that were waiting when it began have given up, and begins anew for later ones. It
must not go on for as long as any call waits: the callers of a busy key overlap, so a load that hangs on a dead
connection would never end.
"""

from __future__ import annotations

import heapq
import itertools
import logging
from collections import OrderedDict
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio

from swimring.calls.tasks.isolation import run_apart
from swimring.errors import DeadlineExceeded
from swimring.rpc import TRIO, hold_turns

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from swimring.identity import Key


FIRST_LIMIT: Final = 30.0
"""Seconds after which a load begins anew, for callers without a deadline. It doubles, so a slow load ends, too."""
_EARLY: Final = 0.1
"""Seconds by which another node may reach a deadline before this one."""
_NOTABLE: Final = 1.0
"""Seconds that a cancelled load must have run to be logged, if no call waits for it any more."""

_log = logging.getLogger("swimring.ownership")


class AsyncInitial:
    """One run of an async ``initial``. If it blocks the event loop, the report finds its key in the frame of `run`."""

    def __init__(self, loading: Awaitable[Any], *, service: str, key: Key) -> None:
        self._loading = loading
        self.service: Final = service
        self.key: Final = key

    async def run(self) -> Any:
        """Return the first state."""
        return await self._loading


class Loaded(NamedTuple):
    """The result of an ``initial``. The state itself may be None."""

    state: Any


class _Callers(Enum):
    """Which calls have waited for an opening so far."""

    NONE = auto()  # the key is opened ahead of its calls
    ONLY_READS = auto()
    ANY = auto()


class Opening:
    """The phases *claiming* and *loading* of a key."""

    __slots__ = ("_callers", "_ended", "_limit", "_load", "_load_is_for", "waiting")

    def __init__(self) -> None:
        self._ended = trio.Event()
        self._callers = _Callers.NONE
        self.waiting: Final[dict[trio.lowlevel.Task, tuple[int, ...]]] = {}
        """The calls that wait for the state, each with its outer turns: the key locks of handlers that wait for it."""
        self._load: trio.CancelScope | None = None
        """The scope of the load, while one runs."""
        self._load_is_for: set[trio.lowlevel.Task] = set()
        """The calls that waited when that load began, and still do."""
        self._limit = FIRST_LIMIT

    def note_call(self, *, is_read: bool) -> None:
        """Note that a call is about to wait, and whether it may turn out to be a read."""
        if not is_read:
            self._callers = _Callers.ANY
        elif self._callers is _Callers.NONE:
            self._callers = _Callers.ONLY_READS

    def is_for_reads(self) -> bool:
        """Return whether all calls so far may be reads.

        For mere reads, a key in a database is not taken from another node that runs one of its reminders (timers).
        """
        return self._callers is _Callers.ONLY_READS

    def is_abandoned(self) -> bool:
        """Return whether calls have waited, and all of them have left. The claim is not repeated then."""
        return self._callers is not _Callers.NONE and not self._ended.statistics().tasks_waiting

    async def wait(self, outer_turns: tuple[int, ...], *, needs_state: bool) -> None:
        """Wait until the key is open, or could not be opened. A first state is made only for a call that needs it."""
        if not needs_state:
            await self._ended.wait()
            return
        task = trio.lowlevel.current_task()
        self.waiting[task] = outer_turns
        try:
            await self._ended.wait()
        finally:
            del self.waiting[task]
            if task in self._load_is_for:
                self._load_is_for.remove(task)
                if not self._load_is_for:
                    self.cancel_load()

    def end(self) -> None:
        """Let the waiting calls continue."""
        self._ended.set()

    @property
    def runs_load(self) -> bool:
        """Whether `run_load` runs."""
        return self._load is not None

    def cancel_load(self) -> None:
        """Cancel the load, if one runs."""
        if self._load is not None:
            self._load.cancel()

    async def run_load(self, loading: Awaitable[Any], *, turn: int, service: str, key: Key) -> Loaded | None:
        """Await ``loading``, which has the ``turn`` of the key. Return None if it was cancelled, or took too long."""
        # The outer turns of the callers also wait for the load. So a call of the load to their keys is refused.
        outer_turns = dict.fromkeys(itertools.chain.from_iterable(self.waiting.values()))
        hold_turns((*outer_turns, turn))
        began = trio.current_time()
        deadline = began + self._limit
        self._load_is_for = set(self.waiting)
        try:
            with trio.CancelScope(deadline=deadline) as self._load:
                initial = AsyncInitial(loading, service=service, key=key)
                return Loaded(await run_apart(TRIO, initial.run, name=f"swimring initial of {service}"))
        except DeadlineExceeded:
            # A call of the load takes the deadline along, and the other node may reach it first.
            if trio.current_time() < deadline - _EARLY:
                raise
            is_too_slow = True
        else:
            is_too_slow = trio.current_time() >= deadline
        finally:
            callers_have_left = not self._load_is_for
            self._load = None
            self._load_is_for = set()
        took = trio.current_time() - began
        is_notable = bool(self.waiting) or took >= _NOTABLE
        if is_too_slow or (callers_have_left and is_notable):
            text = "initial of %s was cancelled for key %r after %.1f s; %d calls wait for it to begin anew"
            _log.warning(text, service, key, took, len(self.waiting), extra={"event": "key.load_cancelled"})
        if is_too_slow:
            self._limit *= 2
        return None


class CastLine:
    """Keeps calls behind the casts that have arrived before them, while their key opens (case *overtaken cast*).

    A *cast* is a message without an answer, so its sender's next message may arrive while the key still opens. The end
    of the opening wakes all waiting tasks at once, and Trio runs them in any order:

        arrival      cast 1, cast 2, read
        beginning    read, cast 2, cast 1        the sender does not see its own casts

    So each call draws a ticket, and goes on when no cast with a lower one is left. Only casts hold others up: the line
    ends with its last cast, however many other calls arrive. A cast leaves before its handler begins, so no call waits
    here for a handler. The bound on the calls of a key bounds the line.
    """

    def __init__(self) -> None:
        self._tickets = itertools.count()
        self._casts: OrderedDict[int, None] = OrderedDict()
        self._waiting: list[tuple[int, trio.Event]] = []
        """A heap of the calls that are ready to go on, by their tickets."""

    @property
    def is_empty(self) -> bool:
        """Whether all casts have left."""
        return not self._casts

    def enter(self, *, is_cast: bool) -> int:
        """Return the ticket of a call that arrives. For a cast, `leave` has to follow."""
        ticket = next(self._tickets)
        if is_cast:
            self._casts[ticket] = None
        return ticket

    async def wait_first(self, ticket: int) -> None:
        """Wait until all casts before ``ticket`` have left. If they have, no other task runs."""
        if not self._is_first(ticket):
            reached = trio.Event()
            heapq.heappush(self._waiting, (ticket, reached))
            await reached.wait()

    def leave(self, ticket: int) -> None:
        """Remove a cast that goes on or has expired, and wake the calls that have waited only for it."""
        del self._casts[ticket]
        while self._waiting and self._is_first(self._waiting[0][0]):
            _, reached = heapq.heappop(self._waiting)
            reached.set()

    def _is_first(self, ticket: int) -> bool:
        return ticket <= next(iter(self._casts), ticket)
