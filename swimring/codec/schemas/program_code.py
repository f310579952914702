"""Whether the conversion of a type calls code of the program. Only one that does not may run in a worker thread.

A validator or a constructor may use the event loop, a connection that belongs to its thread, or data that handlers
change without a lock. In a thread it would then fail, and only for large values. So each doubt counts as code.
"""

import sys
from collections import Counter, OrderedDict, deque
from enum import Enum
from typing import Any, Final, Literal, get_args, get_origin

from swimring.codec.classes.structs import struct_type
from swimring.codec.classes.upgrades import version_of
from swimring.codec.compiler import registered_schema
from swimring.codec.values.function_origin import is_of_program
from swimring.codec.values.hints import Seen, split
from swimring.errors import ConfigError

_HOOKS: Final = (
    "__new__", "__init__", "__setattr__", "__getattribute__", "__getattr__", "__hash__", "__eq__", "_missing_",
    "__get_pydantic_core_schema__",
)  # fmt: skip
_PLAIN_FACTORIES: Final = (None, list, dict, set, tuple, frozenset, bytearray, deque, Counter, OrderedDict)


def runs_program_code(annotation: object) -> bool:
    """Return False only if reading and writing values of ``annotation`` certainly calls no code of the program."""
    left = [annotation]
    seen = Seen()
    while left:
        hint, marks = split(left.pop())
        if any(map(_has_hooks, [*marks, *(inner for mark in marks for inner in getattr(mark, "metadata", ()))])):
            return True
        kind: Any = get_origin(hint) or hint
        if kind is Literal or not seen.add(hint):
            continue
        left += get_args(hint)
        if not isinstance(kind, type):
            continue
        # A registered type has the program's functions for its conversion. A version above 1 means upgrade functions.
        if registered_schema(kind) is not None or version_of(kind) > 1 or _has_hooks(kind):
            return True
        try:
            found = struct_type(hint, "")
        except ConfigError:  # the type of a hidden field that is not stored
            return True
        if found is None:
            if not (kind.__module__.partition(".")[0] in sys.stdlib_module_names or issubclass(kind, Enum)):
                return True
        elif found.runs_code or any(_is_computed(kind, field.name, field.factory) for field in found.fields):
            return True
        else:
            left += (field.hint for field in found.fields)
    return False


def _has_hooks(owner: object) -> bool:
    """Return whether a class or a part of an `Annotated`, such as a validator or a ``Field``, has code of its own."""
    if not isinstance(owner, type):
        functions = (getattr(owner, name, None) for name in ("func", "discriminator"))
        if any(map(callable, functions)) or getattr(owner, "default_factory", None) not in _PLAIN_FACTORIES:
            return True
    return any(is_of_program(getattr(owner, name)) for name in _HOOKS if callable(getattr(owner, name, None)))


def _is_computed(kind: type, name: str, factory: object) -> bool:
    """Return whether a field has a factory or a descriptor of the program."""
    described = getattr(kind, name, None)
    has_descriptor = hasattr(described, "__set__") and (
        isinstance(described, property) or is_of_program(type(described))
    )
    return has_descriptor or (get_origin(factory) or factory) not in _PLAIN_FACTORIES
