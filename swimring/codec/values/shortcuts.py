"""Shortcuts of conversions, such as "a str stays", which generated functions have in line: see `field_code`.

A shortcut never refuses a value. The conversion gets each value that none of its shortcuts takes.

Shortcuts belong to one function object. As a field of a validator or an attribute of the function, `replace` or
`functools.wraps` would carry them to a wrapper that checks a constraint, and values would skip that check.
"""

from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from .validator import Convert


class Shortcut(NamedTuple):
    """Two expressions: if ``test`` holds, the conversion would return ``result``.

    In both, ``{item}`` stands for the value, and ``{0}`` for the first of ``constants``.
    """

    test: str
    result: str = "{item}"
    constants: tuple[object, ...] = ()


NONE_STAYS: Final = Shortcut("{item} is None")

_by_function: Final[WeakKeyDictionary[Convert, tuple[Shortcut, ...]]] = WeakKeyDictionary()


def with_shortcuts(convert: Convert, *shortcuts: Shortcut) -> Convert:
    """Record the shortcuts of ``convert``, and return it."""
    _by_function[convert] = shortcuts
    return convert


def shortcuts_of(convert: Convert) -> tuple[Shortcut, ...]:
    """Return the shortcuts of ``convert``, in the order in which to try them."""
    return _by_function.get(convert, ())
