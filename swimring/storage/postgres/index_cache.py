"""Lets the scans of all services share the look-up of an index, which costs the server far more than an idle scan."""

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import trio

from swimring.errors import StorageError
from swimring.storage.sql import LateIndex

TRUSTED_FOR: Final = 60.0
"""Seconds for which an index that was found is not looked up again. If it is dropped, scans are only slower."""


class _Answer(NamedTuple):
    exists: bool | None
    """None if the look-up has failed."""
    time: float


class IndexCache:
    """The last answer for each index. One look-up runs at a time, and answers all tasks that have waited for it."""

    def __init__(self) -> None:
        self._answers: dict[LateIndex, _Answer] = {}
        self._lock = trio.Lock()

    async def has(self, index: LateIndex, look_up: Callable[[LateIndex], Awaitable[bool]]) -> bool:
        """Return whether ``index`` exists; raises as ``look_up``."""
        last = self._answers.get(index)
        if last is not None and last.exists and trio.current_time() < last.time + TRUSTED_FOR:
            return True
        async with self._lock:
            if self._answers.get(index) is last:
                try:
                    exists = await look_up(index)
                except StorageError:
                    self._answers[index] = _Answer(None, trio.current_time())
                    raise
                self._answers[index] = _Answer(exists, trio.current_time())
            answer = self._answers[index]
        if answer.exists is None:
            # Under the lock, each task would connect in vain after the other. The last ones would run out of time, and
            # report a silent database in place of its reason.
            return await look_up(index)
        return answer.exists
