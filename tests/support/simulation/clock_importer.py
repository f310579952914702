"""A module as a user could write it: it imports a clock function by name, and calls it during the import."""

from __future__ import annotations

from time import monotonic  # noqa: TID251 - the guard has to refuse it

IMPORTED_AT = monotonic()


def now() -> float:
    return monotonic()
