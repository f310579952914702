"""Copies the result or the error of a handler, which may contain parts of the state.

    book    raise Taken(own.state.seats) ... waits for the database ... is encoded, with the seat of ``buy``
    buy                                        appends a seat, fails, and is rolled back

Middleware gets the answer too, and may edit it or wait. So `KeyCall` copies it in the handler's last step.

Invariant: no list, dict, set or tuple of a copy, nor a subclass, is one that a handler can change. Middleware may
convert other objects or compare them by identity, so these stay as they are. The exception is an object with fields in
a declared error, which travels by its annotation. Items need no copy: they are encoded before their ``send`` waits.
"""

from __future__ import annotations

import copy
from contextlib import suppress
from functools import lru_cache
from operator import is_
from typing import TYPE_CHECKING, Any, Final

from swimring.errors import ProtocolError
from swimring.mux import decode, encode
from swimring.service import Reply, argument_hints

from .memento import SCALARS, layout_of

if TYPE_CHECKING:
    from swimring.service import ErrorTypes

PLAIN_CONTAINERS: Final = dict, list, tuple, set, bytearray


def copy_result(result: Any, *, as_received: bool) -> Any:
    """Return a copy of a result. With ``as_received`` it has the types that a caller gets, if it can be encoded."""
    if as_received:
        with suppress(ProtocolError):  # middleware may yet convert it. If not, it fails again when it is sent
            return decode(encode(result))
    if isinstance(result, Reply):
        value = copy_result(result.value, as_received=False)
        return Reply(value, result.sources, opened=result.streams, run_stream=result.run_stream)
    return _Copier(copies_objects=False).copy(result)


def copy_arguments(error: BaseException, errors: ErrorTypes) -> None:
    """Replace the arguments of ``error`` by copies. Its further attributes do not travel, and stay."""
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            copy_arguments(member, errors)
        return
    declared: list[type] = [kind for kind in errors.declared if isinstance(error, kind)]
    copier = _Copier(copies_objects=bool(declared))
    with suppress(Exception):  # the error of the handler has to leave, whatever its class does here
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


class _Copier:
    """Makes one deep copy, in which each part keeps its class. ``copy.deepcopy`` would copy any object, and slowly."""

    def __init__(self, *, copies_objects: bool) -> None:
        self._copies_objects = copies_objects
        self.copies: Final[dict[int, Any]] = {}
        """By the id of the original. A container is listed before its items are copied, since it may contain itself."""
        self._originals: Final[list[object]] = []
        """Keeps these ids in use."""

    def copy(self, value: Any) -> Any:
        """Return the copy of ``value``, or ``value`` itself if it needs none."""
        if type(value) in SCALARS:
            return value
        if id(value) in self.copies:
            return self.copies[id(value)]
        if isinstance(value, tuple):
            return self._copy_tuple(value)
        if isinstance(value, PLAIN_CONTAINERS):
            return self._copy_container(value)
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
        made = self._note(value, _shallow_copy(value))
        # The methods of the base store the items, because those of a subclass may refuse or convert them.
        if isinstance(made, dict) and not SCALARS.issuperset(map(type, dict.values(made))):
            dict.update(made, {name: self.copy(item) for name, item in dict.items(made)})
        elif isinstance(made, list) and not SCALARS.issuperset(map(type, made)):
            list.__setitem__(made, slice(None), [self.copy(item) for item in made])
        return made

    def _copy_object(self, value: Any) -> Any:
        kind: type = type(value)
        layout = layout_of(kind)
        if layout is None:
            return value
        made = self._note(value, copy.copy(value))
        attributes = layout.read(value)
        fields = {name: self.copy(part) for name, part in attributes.items() if name in layout.fields}
        hash_method: object = kind.__hash__
        is_frozen = hash_method not in {None, object.__hash__}  # only such a class is hashed by its fields
        if is_frozen and all(part is attributes[name] for name, part in fields.items()):
            return self._note(value, value)  # a constant
        layout.write(made, attributes | fields)
        return made


def _shallow_copy(container: Any) -> Any:
    """Return a new container with the same items; a plain one if its subclass is read-only and cannot be copied."""
    if type(container) in PLAIN_CONTAINERS:
        return container.copy()
    with suppress(Exception):
        made = copy.copy(container)
        if made is not container:
            return made
    base: Any = next(kind for kind in PLAIN_CONTAINERS if isinstance(container, kind))
    return base(container)
