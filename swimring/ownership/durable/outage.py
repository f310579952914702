"""Decides which error describes an outage of the storage, and which success ends it.

A database that is locked, read-only or full still answers reads. So only a write ends the failure of a write::

    take fails    check succeeds    take fails    the lock ends    take succeeds
    |-------------------------- one outage ------------------------------------|

An idle node has nothing to write, so it sends *probes*: takes or saves that the fence refuses. They need the locks and
rights of a write, but they commit nothing and need no space. So after a write that may have failed for those reasons,
a probe counts only when no further write has failed for a while. The same holds after any failed save, since some
storages are probed only with takes.
"""

import math
from typing import Final

from swimring._internal.failure_codes import FailureCode, failure_code_of
from swimring.errors import StorageError

FULL_DISK_LASTS: Final = 30.0
"""Seconds after a write has found the disk full, in which only a real save ends the outage."""
_FAILED_COMMIT_LASTS: Final = 5.0
_CODE_LASTS: Final = 12.0
"""Seconds for which an error with a code stands before later ones without: a lock also makes reads time out."""
_WRITES: Final = frozenset({"take", "save", "purge", "sweep"})


class Outage:
    """The failures of one shard since it last worked."""

    def __init__(self, error: StorageError) -> None:
        self.error = error
        """The error to report."""
        self.failed_kinds: Final[set[str]] = set()
        self._error_at = -math.inf
        self._probes_count_from = -math.inf

    def note_failure(self, kind: str, error: StorageError, *, is_probe: bool, now: float) -> None:
        """Add a statement that has failed."""
        code = failure_code_of(error)
        has_recent_code = failure_code_of(self.error) is not None and now < self._error_at + _CODE_LASTS
        if code is not None or not has_recent_code:
            self.error = error
            self._error_at = now
        if is_probe:
            return
        self.failed_kinds.add(kind)
        if kind not in _WRITES:
            return
        if code is FailureCode.DISK_FULL:
            self._probes_count_from = now + FULL_DISK_LASTS
        elif error.maybe_executed or kind == "save":
            self._probes_count_from = now + _FAILED_COMMIT_LASTS

    def is_ended_by(self, kind: str, *, is_probe: bool, now: float) -> bool:
        """Return whether the success of such a statement shows that the shard works."""
        if self.failed_kinds.isdisjoint(_WRITES):
            return True
        if is_probe:
            return now >= self._probes_count_from
        # A take of a key without a row writes nothing.
        needs_save = "save" in self.failed_kinds or failure_code_of(self.error) is FailureCode.DISK_FULL
        return kind == "save" or (kind == "take" and not needs_save)
