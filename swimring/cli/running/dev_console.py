"""Keeps the console of ``swimring dev`` short: it says once that a node serves or has ended, and the nodes do not.

Only the console drops these lines. The nodes still log the events, so the handlers of a program get them.
"""

import logging
import os
import re
from typing import Final

BRIEF_VARIABLE: Final = "_SWIMRING_DEV_BRIEF"
_SAID_BY_DEV: Final = frozenset({"member.left", "node.joined", "node.leaving", "ring.changed"})
_NAME_BY_DEV: Final = re.compile(r"n[0-9]+")


def is_console_brief() -> bool:
    """Return whether ``swimring dev`` has started this process, and reports its start and its end."""
    return BRIEF_VARIABLE in os.environ


class BriefConsole(logging.Filter):
    """Drops the lines about starts and orderly stops. Those about a failure and the recovery from it stay."""

    def __init__(self) -> None:
        """Begin without a member that has failed."""
        super().__init__()
        self._failed: set[str] = set()

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether the console shows ``record``."""
        if not record.name.startswith("swimring."):
            return True
        event = getattr(record, "event", "")
        member = getattr(record, "peer", "")
        if member and not _NAME_BY_DEV.fullmatch(member):  # another command has started it, so `dev` says nothing
            return True
        if event in {"member.suspect", "member.dead"}:
            self._failed.add(member)
        elif event == "member.alive":
            has_recovered = member in self._failed
            self._failed.discard(member)
            return has_recovered
        return event not in _SAID_BY_DEV
