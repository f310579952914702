"""The reasons for which a database fails, in the same words for all databases.

Each storage translates the codes of its database, and marks its `StorageError`. The node reports the mark, by which
the dashboard and ``swimring doctor`` choose their advice. An error without a mark gets general advice.
"""

from enum import StrEnum
from typing import Final

_ATTRIBUTE: Final = "_swimring_failure_code"


class FailureCode(StrEnum):
    """The reasons, with their values in a report. A reader treats a value that it does not know as no code."""

    READ_ONLY = "read-only"
    LOGIN = "login"
    LOCKED = "locked"
    DISK_FULL = "disk full"
    CONNECTIONS = "connections"
    RIGHTS = "rights"
    REPLACED = "replaced"


def with_failure_code[E: Exception](code: FailureCode | None, error: E) -> E:
    """Give ``error`` a code, and return it."""
    setattr(error, _ATTRIBUTE, code)
    return error


def failure_code_of(error: Exception | None) -> FailureCode | None:
    """Return the code of ``error``, if it has one."""
    return getattr(error, _ATTRIBUTE, None)
