"""Whether the first state of a key can be made again.

A key that was only read has stored nothing. If it is closed for lack of memory, its next call makes a first state anew.
That goes unnoticed for ``count: int = 0``. But with ``token: UUID = field(default_factory=uuid4)``, a session would get
another token between two calls, so such a state rests as bytes. If these would lose a part of it, the key stays open.

Trying a factory proves little: ``date.today`` returns the same value until midnight. So only factories that are known
to be constant count. Hooks such as ``__post_init__`` are tried instead, because nearly all of them only validate.
"""

from __future__ import annotations

import builtins
import inspect
from collections import deque
from dataclasses import MISSING
from typing import TYPE_CHECKING, Any, Final, get_origin

from swimring.codec import struct_type, unwrap
from swimring.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable

_SAMPLES: Final = 32
"""First states that have to be equal. With only two, a hook that tosses a coin would pass half of the time."""
_MARKS_OF_FIELDS: Final = ("__dataclass_fields__", "__attrs_attrs__", "__pydantic_fields_set__")


def constant_first_state(kind: object, make: Callable[[], bytes]) -> bytes | None:
    """Return the state with which each key begins; None if it may vary. ``make`` encodes a new ``kind()``."""
    if not _is_constant(kind, ()):
        return None
    first = make()
    if all(make() == first for _ in range(_SAMPLES)):
        return first
    return None


def _is_constant(factory: Any, outer: tuple[object, ...]) -> bool:
    """Return whether ``factory`` builds its value only from classes and literals. The ``outer`` ones lead to it."""
    if any(factory is one for one in outer):
        return True
    parts = _parts_of(factory)
    return parts is not None and all(_is_constant(part, (*outer, factory)) for part in parts)


def _parts_of(factory: Any) -> list[object] | None:
    """Return what a class or a function may call to build its value; None if that is not known."""
    if inspect.isfunction(factory):  # such as `lambda: deque(maxlen=10)`
        code = factory.__code__
        has_other_inputs = factory.__closure__ or factory.__defaults__ or factory.__kwdefaults__
        if has_other_inputs or any(map(inspect.iscode, code.co_consts)):
            return None
        known = vars(builtins) | factory.__globals__
        if not all(name in known for name in code.co_names):  # an attribute, as in `datetime.now()`
            return None
        return [known[name] for name in code.co_names]
    if not callable(factory):  # a variable or a module that a function reads
        return None
    kind = unwrap(factory)
    if not isinstance(get_origin(kind) or kind, type):
        return None
    try:
        described = struct_type(kind, "a state")
    except ConfigError:
        return None
    if described is None:
        return []
    # Beside a default, a factory only copies that default.
    return [field.factory for field in described.fields if field.factory and field.default is MISSING]


def comes_back_whole(state: object, load: Callable[[], object]) -> bool:
    """Return whether ``load`` makes an equal of ``state``, also in the attributes that are not stored or compared."""
    try:
        return _contents(state) == _contents(load())
    except Exception:  # noqa: BLE001 - hooks and comparisons are code of the program, and attributes may form a cycle
        return False


def _contents(value: object) -> object:
    """Return ``value`` with each object that has fields replaced by all its attributes."""
    if isinstance(value, dict):
        return {name: _contents(part) for name, part in value.items() if name != "__pydantic_fields_set__"}
    if isinstance(value, list | tuple | deque):
        return [_contents(part) for part in value]
    if any(hasattr(type(value), mark) for mark in _MARKS_OF_FIELDS):
        return _contents(object.__getstate__(value))
    return value
