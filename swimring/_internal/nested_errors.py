"""Finds the errors inside an error: the members of exception groups, and causes."""

from collections.abc import Iterator
from typing import cast


def leaves_of[E: (Exception, BaseException)](error: E | None) -> list[E]:
    """Return the members of nested exception groups, or else ``error`` itself; nothing for None."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for member in error.exceptions for leaf in leaves_of(member)]
    return [] if error is None else [error]


def single_error[E: (Exception, BaseException)](error: E) -> E:
    """Return the only error inside a group, and inside groups in it; any other error unchanged."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = cast("E", error.exceptions[0])
    return error


def linked_errors(error: BaseException | None) -> Iterator[BaseException]:
    """Yield ``error``, and then its causes, contexts and group members, which are printed with it."""
    seen: set[int] = set()
    left = [error]
    while left:
        current = left.pop()
        if current is None or id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        members = current.exceptions if isinstance(current, BaseExceptionGroup) else ()
        left += [current.__cause__, current.__context__, *members]
