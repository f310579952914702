"""The lock of one key, by which its calls run one after the other, in the order of their arrival.

One period of holding the lock is a *turn*, as in Orleans. This is no `trio.Lock`, because that belongs to the task that
acquired it. A turn belongs to a call, and any task of its handler may end it, by its number.

A handler that streams its key's changes gives its turn back and goes on running. It can then take further turns, each
for one block of ``async with own.turn()``.

All tasks of a handler share its turn, but their blocks have to exclude each other. So each turn has an *inner* lock of
the same kind for the blocks in it, and that has one for the blocks in these.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import trio

from swimring._internal.clean_tasks import start_clean
from swimring._internal.key_lines import shell_words
from swimring._internal.log_throttle import LogThrottle
from swimring.policies import OverloadProof
from swimring.service import REMINDER_COMMAND

if TYPE_CHECKING:
    from collections.abc import Callable

    from swimring.identity import Key

NO_TURN: Final = 0
"""The number of no turn."""
BLOCK: Final = "turn()"
"""The name under which a block of ``own.turn()`` holds a turn of its own."""
_PASSED_ON: Final = -1
"""In place of a number between the end of a turn and the moment when the next task runs."""
SLOW_TURN: Final = 2.0
"""Seconds for which a handler may keep others waiting before the log names it."""
_LOOK_EVERY: Final = 0.5
_LOG_EVERY: Final = 60.0
_OF_HANDLER: Final = (
    "Give shared=True to the waiting handlers that only read. A handler that stays open, as a Channel does, needs "
    "shared=True itself, or own_keys(one_at_a_time=False) and no once=True. Then it waits outside of own.turn()"
)
_OF_BLOCK: Final = "Wait, and yield items of a generator, outside of the block of own.turn()"
_OF_REMINDER: Final = (
    "A reminder has the turn of its key while it waits: give shared=True to one that only calls others, or let it call "
    "own.changes() and write in own.turn(). One of swimring's own, such as the start of a run, waits for another "
    "service or for the storage: check that these answer"
)

_log = logging.getLogger("swimring.ownership")


class Turns:
    """The current turn of a key, and the tasks that wait for theirs. A key without calls needs no such object."""

    # Most calls find their key free, and make such an object. These defaults of the class save them the assignments.
    number = NO_TURN
    """The number of the current turn."""
    holder = ""
    """The name of the handler that has it."""
    blocks = 0
    """The blocks of ``own.turn()`` that keep the current turn."""
    _is_given_back = False
    """Whether the current turn ends with the last of these blocks."""
    _queue: trio.lowlevel.ParkingLot | None = None
    _next: trio.lowlevel.Task | None = None
    """The task that was woken for the next turn, until it runs."""
    _proof: OverloadProof | None = None
    """Made on demand by `proof`."""
    _commits_ended: trio.Event | None = None
    _inner: Turns | None = None

    def __init__(self, next_number: Callable[[], int]) -> None:
        """Start without a turn. ``next_number`` returns a number that no other turn of the cluster has."""
        self._next_number = next_number

    @property
    def is_free(self) -> bool:
        """Whether no task has a turn or waits for one."""
        return self.number == NO_TURN

    @property
    def ends_with_block(self) -> bool:
        """Whether the next `leave_block` ends the turn."""
        return self._is_given_back and self.blocks == 1

    @property
    def waiting(self) -> int:
        """The number of tasks that wait for a turn."""
        return len(self._queue or ())

    @property
    def proof(self) -> OverloadProof:
        """The evidence on whether calls in this queue miss their deadlines, by which load control detects overload."""
        self._proof = self._proof or OverloadProof()
        return self._proof

    def inner(self, held: tuple[int, ...]) -> Turns:
        """Return the lock for a further block in the current turn, of code in blocks with the inner turns ``held``."""
        self._inner = self._inner or Turns(self._next_number)
        return self._inner.inner(held) if self._inner.number in held else self._inner

    async def take(self, holder: str = "") -> int:
        """Wait for a turn and return its number, or `NO_TURN` if the queue was dismissed. `end` has to follow."""
        if self.number != NO_TURN:
            if self._queue is None:
                self._queue = trio.lowlevel.ParkingLot()
            await self._queue.park()
            # `end` names the task that it wakes. Any other was woken by `dismiss_queue`.
            if self._next is not trio.lowlevel.current_task():
                return NO_TURN
            self._next = None
        self.blocks = 0
        self._inner = None
        self._is_given_back = False
        return self.begin(holder)

    def begin(self, holder: str) -> int:
        """Begin the first turn of a new object without a wait, and return its number. `end` has to follow."""
        self.number = self._next_number()
        self.holder = holder
        return self.number

    def end(self, number: int) -> None:
        """End the turn ``number``, if it is the current one, and pass it on to the first task that waits."""
        if number != self.number or number == NO_TURN:
            return
        woken = None if self._queue is None else self._queue.unpark()
        if woken:
            self._next = woken[0]
            self.number = _PASSED_ON
        else:
            self.number = NO_TURN
            self._queue = None

    async def wait_for_commits(self) -> None:
        """Wait, without giving up the turn, until `note_commits_ended` reports that earlier calls have committed.

        Some handlers pass their turn on before their writes are safe from a crash, and others must not see those.
        """
        self._commits_ended = trio.Event()
        await self._commits_ended.wait()

    def note_commits_ended(self) -> None:
        """Let the task go on that waits in `wait_for_commits`, if any does."""
        if self._commits_ended is not None:
            self._commits_ended.set()

    def give_back(self) -> bool:
        """Let the current turn last only while a block keeps it. Return whether `end` has to follow."""
        self._is_given_back = True
        return not self.blocks

    def enter_block(self) -> None:
        """Keep the current turn until `leave_block`."""
        self.blocks += 1

    def leave_block(self) -> bool:
        """End a block that has kept the current turn. Return whether `end` has to follow."""
        self.blocks -= 1
        return self._is_given_back and not self.blocks

    def dismiss_queue(self) -> None:
        """Wake all tasks that wait: they get no turn from this queue. The current turn goes on."""
        if self._queue is not None:
            self._queue.unpark_all()
            self._queue = None


class TurnWatch:
    """Logs the handlers that keep other calls of their key waiting, each once a minute at most.

    A timer for each call that waits would cost more than most turns take. So one task looks at all keys with a queue.
    """

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._watched: dict[Turns, tuple[str, Key, int, float]] = {}
        """Service and key, the turn that a call waits behind, and since when."""
        self._warnings = LogThrottle(_LOG_EVERY)

    def watch(self, turns: Turns, service: str, key: Key) -> None:
        """Note that a call is about to wait for one of ``turns``."""
        if turns not in self._watched:
            if not self._watched:
                start_clean(self._nursery, self._run, name="swimring slow turns")
            self._watched[turns] = service, key, turns.number, trio.current_time()

    def held_for(self, turns: Turns) -> float:
        """Return for how many seconds the current turn has kept others waiting at least."""
        if turns not in self._watched:
            return 0.0
        _, _, number, since = self._watched[turns]
        return trio.current_time() - since if number == turns.number else 0.0

    async def _run(self) -> None:
        while self._watched:
            await trio.sleep(_LOOK_EVERY)
            now = trio.current_time()
            for turns, (service, key, number, since) in list(self._watched.items()):
                # If the turn has changed, begin to time the new one. Otherwise report it once it has lasted too long.
                if turns.number != number or number == _PASSED_ON:
                    if turns.waiting:
                        self._watched[turns] = service, key, turns.number, now
                    else:
                        del self._watched[turns]
                elif now >= since + SLOW_TURN:
                    if not turns.waiting:
                        del self._watched[turns]
                    self._report(turns, service, key, now - since)

    def _report(self, turns: Turns, service: str, key: Key, seconds: float) -> None:
        if self._warnings.admit(trio.current_time(), (service, turns.holder)):
            text = "%s:%s has kept other calls of key %r waiting for %.0f s. %s"
            advice = _OF_BLOCK if turns.holder == BLOCK else _OF_HANDLER
            advice = _OF_REMINDER if turns.holder.startswith(REMINDER_COMMAND) else advice
            words = shell_words(service, key)
            advice += f". `swimring calls {words}` shows its line. To end it: swimring state restart {words}"
            _log.warning(text, service, turns.holder, key, seconds, advice, extra={"event": "turn.slow"})
