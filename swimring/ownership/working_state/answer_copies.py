"""Copies the result or the error of a handler, which may contain parts of the state.

    book    raise Taken(own.state.seats) ... waits for the database ... is encoded, with the seat of ``buy``
    buy                                        appends a seat, fails, and is rolled back

Middleware gets the answer too, and may edit it or wait. So `KeyCall` copies it in the handler's last step.

Invariant: no container of Python's library in a copy, nor a subclass, is one that a handler can change. Middleware may
convert other objects or compare them by identity, so these stay as they are. The exception is an object with fields in
a declared error, which travels by its annotation. Items need no copy: they are encoded before their ``send`` waits.
"""

import copy
import gc
import marshal
from array import array
from collections import ChainMap, OrderedDict, UserDict, UserList, defaultdict, deque
from contextlib import suppress
from functools import lru_cache
from operator import is_
from types import MappingProxyType
from typing import Any, Final

from swimring.codec import round_trip
from swimring.errors import ProtocolError
from swimring.service import ErrorTypes, Reply, argument_hints

from .memento import SCALARS, layout_of

PLAIN_CONTAINERS: Final = dict, list, tuple, set
_PLAIN_TYPES: Final = SCALARS | {dict, list}
"""No tuples: a constant has to keep its identity."""
_BATCH: Final = 200
"""Values that `_is_plain` looks into at once. In a cycle, each of them can be the longest list."""
_BASES: Final = OrderedDict, dict, list, deque, set, bytearray
"""The classes that store the items of a mutable container. An `OrderedDict` keeps its order beside the dict."""
_KEYS: Final[Any] = type({}.keys())
_VALUES: Final[Any] = type({}.values())
_ITEMS: Final[Any] = type({}.items())
_OTHER_CONTAINERS: Final = _KEYS, _VALUES, _ITEMS, ChainMap, UserDict, UserList, array
_READ_ONLY_MAPS: Final = MappingProxyType, frozendict


def copy_result(result: Any, *, as_received: bool) -> Any:
    """Return a copy of a result. With ``as_received`` it has the types that a caller gets, if it can be encoded."""
    if type(result) in SCALARS:
        return result
    if type(result) is list and SCALARS.issuperset(map(type, result)):
        return result.copy()
    if as_received:
        with suppress(ProtocolError):  # middleware may yet convert it. If not, it fails again when it is sent
            return round_trip(result)
    if isinstance(result, Reply):
        value = copy_result(result.value, as_received=False)
        return Reply(value, result.sources, opened=result.streams, run_stream=result.run_stream)
    # `marshal` is four times as quick as a `Copier`, and also keeps a dict one dict that stands in two places.
    with suppress(ValueError):  # it refuses most other classes, but turns any buffer into bytes
        raw = marshal.dumps(result)
        if _is_plain(result, most_items=len(raw)):
            return marshal.loads(raw)  # noqa: S302 - made above
    return Copier(copies_objects=False).copy(result)


def _is_plain(value: object, *, most_items: int) -> bool:
    """Return whether ``value`` has only `_PLAIN_TYPES`. ``most_items`` ends the walk through a cycle."""
    waiting = [value]
    while waiting:
        batch = waiting[-_BATCH:]
        del waiting[-_BATCH:]
        most_items -= len(batch)
        if most_items < len(waiting) or not _PLAIN_TYPES.issuperset(map(type, batch)):
            return False
        waiting += gc.get_referents(*batch)  # all their items, without a loop in Python
    return True


def copy_arguments(error: BaseException, errors: ErrorTypes) -> None:
    """Replace the arguments of ``error`` by copies. Its further attributes do not travel, and stay."""
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            copy_arguments(member, errors)
        return
    declared: list[type] = [kind for kind in errors.declared if isinstance(error, kind)]
    with suppress(Exception):  # the error of the handler has to leave, whatever its class does here
        if not declared and SCALARS.issuperset(map(type, error.args)):  # as in most members of a large group
            return
        copier = Copier(copies_objects=bool(declared))
        # Not ``error.args = ...``: a frozen class would refuse that.
        object.__setattr__(error, "args", copier.copy(error.args))
        names = {name for kind in declared for name in _argument_names(kind)}
        arguments = {name: copier.copy(getattr(error, name, None)) for name in names}
        for name in arguments.keys() | vars(error).keys():  # an argument may be a property for another attribute
            with suppress(AttributeError, KeyError):
                object.__setattr__(error, name, copier.copies[id(getattr(error, name))])


@lru_cache(maxsize=1024)
def _argument_names(kind: type[Exception]) -> tuple[str, ...]:
    return tuple(argument_hints(kind) or ())


class Copier:
    """Makes one deep copy, in which each part keeps its class. ``copy.deepcopy`` would copy any object, and slowly."""

    def __init__(self, *, copies_objects: bool) -> None:
        self._copies_objects = copies_objects
        self.copies: Final[dict[int, Any]] = {}
        """By the id of the original. A container is listed before its items are copied, since it may contain itself."""
        self._originals: Final[list[object]] = []
        """Keeps these ids in use."""

    def copy(self, value: Any) -> Any:
        """Return the copy of ``value``, or ``value`` itself if it needs none."""
        kind: type = type(value)
        if kind in SCALARS:
            return value
        identity = id(value)
        if identity in self.copies:
            return self.copies[identity]
        if kind is dict or kind is list:  # as `_copy_container`, but quick enough for a long table
            self._originals.append(value)
            made = self.copies[identity] = value.copy()
            if kind is dict:
                for name, item in value.items():
                    if type(item) not in SCALARS:
                        made[name] = self.copy(item)
            elif not SCALARS.issuperset(map(type, value)):
                made[:] = map(self.copy, value)
            return made
        if isinstance(value, tuple):
            return self._copy_tuple(value)
        if isinstance(value, _BASES):
            return self._copy_container(value)
        if kind in _READ_ONLY_MAPS:
            return self._note(value, kind(self.copy(dict(value))))
        if _is_other_container(kind):
            return self._copy_other_container(value)
        if self._copies_objects:
            return self._copy_object(value)
        return value

    def _note(self, value: object, made: Any) -> Any:
        self._originals.append(value)
        self.copies[id(value)] = made
        return made

    def _copy_tuple(self, value: tuple[Any, ...]) -> tuple[Any, ...]:
        if SCALARS.issuperset(map(type, value)):
            return value
        items = tuple(map(self.copy, value))
        if all(map(is_, items, value)):  # a constant
            return value
        made = items
        with suppress(TypeError):  # a subclass that is written in C may refuse
            made = tuple.__new__(type(value), items)  # as the ``_make`` of a named tuple does
            vars(made).update(vars(value))  # most have no attributes, and raise
        self._note(value, made)
        return made

    def _copy_container(self, value: Any) -> Any:
        base: Any = next(base for base in _BASES if isinstance(value, base))
        made = _copy_by_own_method(value)
        if made is None:
            made = self._copy_without_items(value, base)
        self._note(value, made)
        # The methods of the base store the items, because those of a subclass may refuse, convert or count them.
        if isinstance(value, dict):
            for name, item in base.items(value):
                base.__setitem__(made, name, self.copy(item))
        elif base is list:
            list.__init__(made, map(self.copy, list.copy(value)))
        elif base is deque:
            deque.__init__(made, map(self.copy, list(deque.__iter__(value))), value.maxlen)
        else:
            base.__init__(made, value)
        return made

    def _copy_other_container(self, value: Any) -> Any:
        if isinstance(value, _KEYS):
            return self._note(value, dict.fromkeys(value).keys())
        if isinstance(value, (_VALUES, _ITEMS)):
            items: dict[Any, Any] = {}
            is_values = isinstance(value, _VALUES)
            made = self._note(value, items.values() if is_values else items.items())
            items.update((name, self.copy(item)) for name, item in (enumerate(value) if is_values else value))
            return made
        made = self._note(value, copy.copy(value))
        if not isinstance(value, array):  # the attributes hold the items
            vars(made).update(self.copy(vars(value)))
        return made

    def _copy_without_items(self, value: Any, base: Any) -> Any:
        """Return an empty container with the class and the attributes of ``value``. No code of that class runs."""
        kind: type = type(value)
        try:
            made = self._note(value, base.__new__(kind))
        except TypeError:  # a subclass that is written in C may refuse
            return base()
        if isinstance(value, defaultdict):
            made.default_factory = value.default_factory
        layout = layout_of(kind)
        if getattr(value, "__dict__", None) is value:  # a common way to offer the items as attributes
            object.__setattr__(made, "__dict__", made)
        elif layout is not None:
            layout.write(made, self.copy(layout.read(value)))
        return made

    def _copy_object(self, value: Any) -> Any:
        kind: Any = type(value)
        layout = layout_of(kind)
        if layout is None:
            return value
        attributes = layout.read(value)
        is_flat = bool(attributes) and SCALARS.issuperset(map(type, attributes.values()))
        has_all_in_dict = not layout.slots and kind.__new__ is object.__new__
        if is_flat and has_all_in_dict and not _is_frozen(kind):
            made = self._note(value, object.__new__(kind))  # as below, but quick enough for the rows of a long table
            made.__dict__.update(attributes)
            return made
        made = self._note(value, copy.copy(value))
        fields = {name: self.copy(part) for name, part in attributes.items() if name in layout.fields}
        changed = {name for name, part in fields.items() if part is not attributes[name]}
        if _is_frozen(kind) and changed <= {"__pydantic_fields_set__"}:
            return self._note(value, value)  # a constant
        layout.write(made, attributes | fields)
        return made


@lru_cache(maxsize=1024)  # three of these classes are abstract, and each row of a long table would ask them
def _is_other_container(kind: type) -> bool:
    return issubclass(kind, _OTHER_CONTAINERS)


def _copy_by_own_method(container: Any) -> Any:
    """Return the new object of its ``__copy__``, or None. Only its class knows what an index beside the items needs."""
    with suppress(Exception):
        made = type(container).__copy__(container)
        if made is not container:
            return made
    return None


def _is_frozen(kind: Any) -> bool:
    """Return whether a class with fields is hashed by them, or else by identity while it guards its attributes."""
    if kind.__hash__ is object.__hash__:
        # Not `__setattr__`: attrs and pydantic also replace that in a mutable class, to validate assignments.
        return kind.__delattr__ is not object.__delattr__
    return kind.__hash__ is not None
