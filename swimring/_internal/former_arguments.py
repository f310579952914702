"""Keeps the name that an argument of a class had in an earlier release."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

_T = TypeVar("_T")


def former_argument(old: str, *, now: str) -> Callable[[type[_T]], type[_T]]:
    """Return a decorator after which a class takes the keyword ``old`` for ``now``. Its signature does not show it."""

    def decorate(cls: type[Any]) -> type[Any]:
        initialise = cls.__init__

        @functools.wraps(initialise)
        def with_former(self: object, **arguments: Any) -> None:
            if old in arguments:  # it wins, because `dataclasses.replace` adds the present value under the new name
                arguments[now] = arguments.pop(old)
            initialise(self, **arguments)

        cls.__init__ = with_former
        return cls

    return decorate
