"""Logs the handlers that keep other calls of their key waiting."""

import logging
from typing import Final

import trio

from swimring._internal.clean_tasks import start_clean
from swimring._internal.key_lines import shell_words
from swimring._internal.log_throttle import LogThrottle
from swimring.identity import Key
from swimring.service import REMINDER_COMMAND

from .key_lock import BLOCK, PASSED_ON, KeyLock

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


class TurnWatch:
    """Reports each slow handler once a minute at most.

    A timer for each call that waits would cost more than most turns take. So one task looks at all keys with a queue.
    """

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._watched: dict[KeyLock, tuple[str, Key, int, float]] = {}
        """Service and key, the turn that a call waits behind, and since when."""
        self._warnings = LogThrottle(_LOG_EVERY)

    def watch(self, lock: KeyLock, service: str, key: Key) -> None:
        """Note that a call is about to wait for ``lock``."""
        if lock not in self._watched:
            if not self._watched:
                start_clean(self._nursery, self._run, name="swimring slow turns")
            self._watched[lock] = service, key, lock.number, trio.current_time()

    def held_for(self, lock: KeyLock) -> float:
        """Return for how many seconds the current turn has kept others waiting at least."""
        if lock not in self._watched:
            return 0.0
        _, _, number, since = self._watched[lock]
        return trio.current_time() - since if number == lock.number else 0.0

    async def _run(self) -> None:
        while self._watched:
            await trio.sleep(_LOOK_EVERY)
            now = trio.current_time()
            for lock, (service, key, number, since) in list(self._watched.items()):
                # If the turn has changed, begin to time the new one. Otherwise report it once it has lasted too long.
                if lock.number != number or number == PASSED_ON:
                    if lock.waiting:
                        self._watched[lock] = service, key, lock.number, now
                    else:
                        del self._watched[lock]
                elif now >= since + SLOW_TURN:
                    if not lock.waiting:
                        del self._watched[lock]
                    self._report(lock, service, key, now - since)

    def _report(self, lock: KeyLock, service: str, key: Key, seconds: float) -> None:
        if self._warnings.admit(trio.current_time(), (service, lock.holder)):
            text = "%s:%s has kept other calls of key %r waiting for %.0f s. %s"
            advice = _OF_BLOCK if lock.holder == BLOCK else _OF_HANDLER
            advice = _OF_REMINDER if lock.holder.startswith(REMINDER_COMMAND) else advice
            words = shell_words(service, key)
            advice += f". `swimring calls {words}` shows its line. To end it: swimring state restart {words}"
            _log.warning(text, service, lock.holder, key, seconds, advice, extra={"event": "turn.slow"})
