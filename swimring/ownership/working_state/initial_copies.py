"""Keeps two keys from sharing the object that a function ``initial`` returns.

    initial=lambda: DEFAULTS                  each user would store the changes of all others
    initial=lambda: Mail(folders=DEFAULTS)    the same, one level down

A state that has only fields is copied, and the copy differs in nothing else. But a further attribute may refer to the
original, as an index or a bound method does. Such a state stays as it was built, and a second key that gets it fails.
"""

import copy
import weakref
from collections import deque
from typing import Any, Final

from swimring.errors import ConfigError
from swimring.state import StateKey

from .answer_copies import Copier
from .memento import is_immutable, layout_of

_MAX_PINNED: Final = 64

_keys: Final[dict[int, StateKey]] = {}
"""By the id of each state that was not copied, its key. A constant belongs to the process, and so does this table."""
_pinned: Final[deque[object]] = deque()
"""The latest of these states that allow no weak reference. Holding them keeps their ids in use."""


class _NotOnlyFields(Exception):
    """An object has a mutable attribute that is not stored."""


class _FieldCopier(Copier):
    def _copy_object(self, value: Any) -> Any:
        layout = layout_of(type(value))  # type: ignore[arg-type]
        if layout is not None and layout.leads_outside(layout.read(value)):
            raise _NotOnlyFields
        made = super()._copy_object(value)
        if made is value and layout is not None and not is_immutable(value):  # a class with a hash may still change
            return self._note(value, copy.copy(value))
        return made


def unshare(state: Any, state_key: StateKey) -> Any:
    """Return ``state`` or its copy, which no other key has.

    Raises:
        ConfigError: it cannot be copied, and another key has got it.
    """
    if is_immutable(state):
        return state
    try:
        made = _FieldCopier(copies_objects=True).copy(state)
    except _NotOnlyFields:
        _claim(state, state_key)
        return state
    if made is state and _may_change(state):
        _claim(state, state_key)
    return made


def _may_change(state: object) -> bool:
    """Judge an object of a registered type. One that is hashed by its value is a constant, and so is a `ZoneInfo`."""
    hash_method: object = type(state).__hash__
    return hash_method is None or (hash_method is object.__hash__ and hasattr(state, "__dict__"))


def _claim(state: object, state_key: StateKey) -> None:
    if id(state) not in _keys:
        _keys[id(state)] = state_key
        try:
            weakref.finalize(state, _keys.pop, id(state))
        except TypeError:
            _pinned.append(state)
            if len(_pinned) > _MAX_PINNED:
                del _keys[id(_pinned.popleft())]
    elif _keys[id(state)] != state_key:
        found = f"a {type(state).__name__} that another key has got before"
        allowed = "a new object for each key: build it in the function, or return copy.deepcopy(...) of a constant"
        raise ConfigError(f"initial of own_keys of {state_key[0]}", found, allowed)
