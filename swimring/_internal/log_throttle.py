"""Keeps a fault that recurs from flooding the log."""

from collections.abc import Hashable
from typing import Final

MAX_SUBJECTS: Final = 1024


class LogThrottle:
    """Admits one log line about each subject, such as a service, in ``interval`` seconds.

    Peers may choose the subjects. So at most ``max_subjects`` get a line in one interval, and further ones get none.
    """

    __slots__ = ("_interval", "_max_subjects", "_quiet_until")

    def __init__(self, interval: float, *, max_subjects: int = MAX_SUBJECTS) -> None:
        self._interval = interval
        self._max_subjects = max_subjects
        self._quiet_until: dict[Hashable, float] = {}
        """In the order of the lines, and so of these times."""

    def admit(self, now: float, subject: Hashable = None) -> bool:
        """Return whether a line about ``subject`` is to be logged. If it is, the subject's quiet interval begins."""
        self._forget_ended(now)
        if subject in self._quiet_until or len(self._quiet_until) >= self._max_subjects:
            return False
        self._quiet_until[subject] = now + self._interval
        return True

    def reset(self, subject: Hashable = None) -> None:
        """Admit the next line about ``subject`` at once, because its fault has ended."""
        self._quiet_until.pop(subject, None)

    def _forget_ended(self, now: float) -> None:
        while self._quiet_until:
            oldest = next(iter(self._quiet_until))
            if now < self._quiet_until[oldest]:
                return
            del self._quiet_until[oldest]
