"""Passes large arguments and results between JSON and the wire without building their objects.

A route normally loads a value into its classes, and dumps those again. That drops or refuses unknown fields, adds
defaults, hides what is hidden, and runs the program's code. A type is *plain* if it has only dataclasses, lists and
scalars, without code, marks or hidden fields. A wire value is *exact* if it has just their fields, in order, each
with the very type that a dump gives.

Invariant: an exact value of a plain type is what a load and a dump would make of it. So it is passed on as it is, and
any other value takes the normal way. The test examines all objects of one class together, field by field, in C.
"""

import copy
from collections.abc import Callable, Sequence
from datetime import datetime
from decimal import Decimal
from enum import Enum, Flag
from itertools import chain
from types import NoneType
from typing import Any, Final, Literal, Union, get_origin
from uuid import UUID

from swimring.codec import ClassType, is_field_info, runs_program_code, write_json
from swimring.codec.classes.structs import struct_type
from swimring.codec.values.hints import inner_hints, split
from swimring.errors import ConfigError
lazy from swimring.service import Endpoint

type _AreExact = Callable[[Sequence[Any]], bool]

_SCALARS: Final = (bool, int, float, str, bytes, Decimal, UUID, datetime)


class Written(str):
    """A result that is JSON already."""

    __slots__ = ()


class _NotPlain(Exception):
    """A part of the type may change or refuse a value."""


def find_exactness_test(hint: object) -> _AreExact | None:
    """Return the test whether some values of ``hint`` are all exact; None if it is not plain, or that would not pay."""
    compiler = _Compiler()
    try:
        are_exact = compiler.compile(hint, ())
    except _NotPlain, ConfigError:  # the codec refuses a class that it leaves to pydantic, as for an InitVar
        return None
    return are_exact if compiler.has_lists_of_objects and not runs_program_code(hint) else None


def writing_exact_results(endpoint: Endpoint[..., Any]) -> Endpoint[..., Any]:
    """Return a copy of ``endpoint`` whose calls return `Written` for an exact value; itself if that would not pay."""
    are_exact = find_exactness_test(endpoint.signature.result)
    if are_exact is None or endpoint.signature.returns_streams:
        return endpoint

    def load_result(value: Any) -> Any:
        return Written(write_json(value)) if are_exact([value]) else endpoint.load_result(value)

    made = copy.copy(endpoint)
    vars(made)["load_result"] = load_result
    return made


class _Compiler:
    def __init__(self) -> None:
        self.has_lists_of_objects = False
        self._classes = 0

    def compile(self, annotation: object, around: tuple[object, ...]) -> _AreExact:
        """Return the test for several values of ``annotation``, which stands inside the types ``around``."""
        hint, marks = split(annotation)
        if marks or hint in around:
            raise _NotPlain
        around = *around, hint
        origin, arguments = get_origin(hint), inner_hints(hint)
        if hint in _SCALARS:
            return _all_of(hint)
        if origin is Literal:
            return _all_among(arguments)
        if isinstance(hint, type) and issubclass(hint, Enum) and not issubclass(hint, Flag):
            return _all_among([member.value for member in hint])
        if origin is Union and len(arguments) == 2 and NoneType in arguments:
            others = self.compile(next(member for member in arguments if member is not NoneType), around)
            return lambda values: others([value for value in values if value is not None])
        if origin is list and arguments:
            classes_before = self._classes
            are_lists, items = _all_of(list), self.compile(arguments[0], around)
            self.has_lists_of_objects |= self._classes > classes_before
            return lambda values: are_lists(values) and items([*chain.from_iterable(values)])
        return self._compile_class(hint, around)

    def _compile_class(self, hint: object, around: tuple[object, ...]) -> _AreExact:
        kind = get_origin(hint) or hint
        is_of_stdlib = hasattr(kind, "__dataclass_fields__") and not hasattr(kind, "__pydantic_fields__")
        found = struct_type(hint, "") if is_of_stdlib else None
        if not isinstance(found, ClassType) or any(one.hidden or is_field_info(one.default) for one in found.fields):
            raise _NotPlain
        self._classes += 1
        are_maps, names = _all_of(dict), {tuple(field.name for field in found.fields)}
        fields = [self.compile(field.hint, around) for field in found.fields]

        def are_exact(values: Sequence[Any]) -> bool:
            if not (are_maps(values) and names.issuperset(map(tuple, values))):
                return False
            columns = zip(*map(dict.values, values), strict=True)
            return all(test(column) for test, column in zip(fields, columns, strict=False))  # no values, no columns

        return are_exact


def _all_of(*kinds: object) -> _AreExact:
    allowed = frozenset(kinds)
    return lambda values: allowed.issuperset(map(type, values))


def _all_among(choices: Sequence[object]) -> _AreExact:
    kinds = set(map(type, choices))
    if kinds not in ({str}, {int}):  # with several types, True would pass for 1
        raise _NotPlain
    have_kind, allowed = _all_of(*kinds), frozenset(choices)
    return lambda values: have_kind(values) and allowed.issuperset(values)
