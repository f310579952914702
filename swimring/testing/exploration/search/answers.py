"""The answers of calls, in a form in which those of two runs can be compared."""

import copy
import dataclasses
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from swimring.errors import HandlerFailed

COMMON_VALUES: Final = frozenset(map(repr, [True, False, None, 0, ""]))
"""The `leaves` that two calls share by chance."""
_DEEPEST: Final = 8


class CallResult(NamedTuple):
    """The result of a call as it travels, or its error."""

    value: Any = None
    error: Exception | None = None

    def __str__(self) -> str:
        if isinstance(self.error, HandlerFailed):
            return self.error.type_name.rpartition(".")[2]
        return repr(self.value) if self.error is None else type(self.error).__name__

    def unwrap(self) -> Any:
        """Return a copy of the result, which the test may change, or raise the error."""
        if self.error is not None:
            raise self.error
        return copy.deepcopy(self.value)


def plain(value: Any, depth: int = _DEEPEST) -> object:
    """Return a copy of ``value`` that is made of lists, dicts, numbers and texts."""
    if isinstance(value, CallResult):
        return plain(value.value) if value.error is None else f"raises {value}"
    if dataclasses.is_dataclass(type(value)):
        value = {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    if depth and isinstance(value, Mapping):
        return {str(key): plain(item, depth - 1) for key, item in value.items()}
    if depth and isinstance(value, list | tuple | set | frozenset):
        return [plain(item, depth - 1) for item in value]
    return value if value is None or isinstance(value, str | int | float) else repr(value)


def unordered(value: object, leaf: Callable[[str], object] = str) -> object:
    """Return a `plain` value with its items sorted, and with what ``leaf`` makes of the `repr` of each single value."""
    if isinstance(value, dict):
        return sorted(((unordered(key, leaf), unordered(item, leaf)) for key, item in value.items()), key=repr)
    if isinstance(value, list):
        return sorted((unordered(item, leaf) for item in value), key=repr)
    return leaf(repr(value))


def rows_in(value: object) -> list[object]:
    """Return the single values and the flat dicts in a `plain` value, however they are divided into pages."""
    if isinstance(value, dict) and any(isinstance(item, list) for item in value.values()):
        value = [*value.values()]
    if isinstance(value, list):
        return [row for item in value for row in rows_in(item)]
    return [value]


def leaves(*values: object) -> set[str]:
    """Return the `repr` of each single value in ``values``, at any depth."""
    found: set[str] = set()
    for value in values:
        unordered(plain(value), found.add)
    return found


def shape(*values: object) -> set[str]:
    """Return the `leaves` of ``values``, with "#" for each number other than 0, also within a text."""
    return {re.sub(r"\d[\d.]*", lambda number: "#" if number[0].strip("0.") else "0", leaf) for leaf in leaves(*values)}
