"""Passes large arguments and results between JSON and the wire without building their objects.

A route normally loads a value into its classes, and dumps those again. That drops or refuses unknown fields, adds
defaults, hides what is hidden, and runs the program's code. A type is *plain* if it has only dataclasses, lists and
scalars, without code, marks or hidden fields. A wire value is *exact* if it has just their fields, in order, each
with the very type that a dump gives.

Invariant: an exact value of a plain type is what a load and a dump would make of it. So it is passed on as it is, and
any other value takes the normal way. All objects of one class are examined together, field by field, in C. The same
pass converts the *columns* whose scalars JSON lacks.
"""

import copy
import math
from collections.abc import Callable, Sequence
from datetime import datetime
from decimal import Decimal
from enum import Enum, Flag
from itertools import chain, islice
from types import NoneType
from typing import Any, Final, Literal, Union, get_origin
from uuid import UUID

from swimring.codec import ClassType, JsonReader, Schemas, ShapeError, is_field_info, runs_program_code, write_json
from swimring.codec.classes.structs import struct_type
from swimring.codec.values.hints import inner_hints, split
from swimring.errors import ConfigError
lazy from swimring.service import Endpoint

type _Convert = Callable[[Sequence[Any]], Sequence[Any]]
"""Converts a column without changing it, or raises `NotExact`. Returns the same object if there is nothing to do."""

_SCALARS: Final = (bool, int, float, str, bytes, Decimal, UUID, datetime)


class Written(str):
    """A result that is JSON already."""

    __slots__ = ()


class NotExact(Exception):
    """A value has to take the normal way."""


class _NotPlain(Exception):
    """A part of the type may change or refuse a value."""


def find_exact_reader(hint: object) -> _Convert | None:
    """Return the conversion from JSON to exact values of ``hint``; None if it is not plain, or that would not pay."""
    return _find_conversion(hint, _reading)


def writing_exact_results(endpoint: Endpoint[..., Any]) -> Endpoint[..., Any]:
    """Return a copy of ``endpoint`` whose calls return `Written` for an exact value; itself if that would not pay."""
    convert = _find_conversion(endpoint.signature.result, _writing)
    if convert is None or endpoint.signature.returns_streams:
        return endpoint

    def load_result(value: Any) -> Any:
        try:
            return Written(write_json(convert([value])[0]))
        except NotExact:
            pass
        return endpoint.load_result(value)

    made = copy.copy(endpoint)
    vars(made)["load_result"] = load_result
    return made


def _find_conversion(hint: object, of_scalar: Callable[[object], _Convert]) -> _Convert | None:
    compiler = _Compiler(of_scalar)
    try:
        convert = compiler.compile(hint, ())
    except _NotPlain, ConfigError:  # the codec refuses a class that it leaves to pydantic, as for an InitVar
        return None
    return convert if compiler.has_lists_of_objects and not runs_program_code(hint) else None


class _Compiler:
    def __init__(self, of_scalar: Callable[[object], _Convert]) -> None:
        self.has_lists_of_objects = False
        self._of_scalar = of_scalar
        self._classes = 0

    def compile(self, annotation: object, around: tuple[object, ...]) -> _Convert:
        """Return the conversion for a column of ``annotation``, which stands inside the types ``around``."""
        hint, marks = split(annotation)
        if marks or hint in around:
            raise _NotPlain
        around = *around, hint
        origin, arguments = get_origin(hint), inner_hints(hint)
        if hint in _SCALARS:
            return self._of_scalar(hint)
        if origin is Literal:
            return _among(arguments)
        if isinstance(hint, type) and issubclass(hint, Enum) and not issubclass(hint, Flag):
            return _among([member.value for member in hint])
        if origin is Union and len(arguments) == 2 and NoneType in arguments:
            return _unless_none(self.compile(next(member for member in arguments if member is not NoneType), around))
        if origin is list and arguments:
            classes_before = self._classes
            items = self.compile(arguments[0], around)
            self.has_lists_of_objects |= self._classes > classes_before
            return _lists_of(items)
        return self._compile_class(hint, around)

    def _compile_class(self, hint: object, around: tuple[object, ...]) -> _Convert:
        kind = get_origin(hint) or hint
        is_of_stdlib = hasattr(kind, "__dataclass_fields__") and not hasattr(kind, "__pydantic_fields__")
        found = struct_type(hint, "") if is_of_stdlib else None
        if not isinstance(found, ClassType) or any(one.hidden or is_field_info(one.default) for one in found.fields):
            raise _NotPlain
        self._classes += 1
        return _maps_of({field.name: self.compile(field.hint, around) for field in found.fields})


def _are_all(kind: object, values: Sequence[Any]) -> bool:
    return {kind}.issuperset(map(type, values))


def _require(kind: object, values: Sequence[Any]) -> Sequence[Any]:
    if not _are_all(kind, values):
        raise NotExact
    return values


def _reading(kind: object) -> _Convert:
    read = JsonReader(Schemas(web=True).of(kind), {}, finite=True).read

    def convert(values: Sequence[Any]) -> Sequence[Any]:
        if _are_all(kind, values) and (kind is not float or math.isfinite(sum(values))):
            return values
        try:
            return _require(kind, [*map(read, values)])
        except ShapeError:  # the normal way words it, with its path
            raise NotExact from None

    return convert


def _writing(kind: object) -> _Convert:
    if kind is Decimal:  # `write_json` would call a function in Python for each
        return lambda values: [*map(str, _require(kind, values))]
    return lambda values: _require(kind, values)


def _among(choices: Sequence[object]) -> _Convert:
    kinds, allowed = set(map(type, choices)), frozenset(choices)
    if kinds not in ({str}, {int}):  # with several types, True would pass for 1
        raise _NotPlain

    def convert(values: Sequence[Any]) -> Sequence[Any]:
        if not allowed.issuperset(_require(type(choices[0]), values)):
            raise NotExact
        return values

    return convert


def _unless_none(convert_others: _Convert) -> _Convert:
    def convert(values: Sequence[Any]) -> Sequence[Any]:
        others = [value for value in values if value is not None]
        if (made := convert_others(others)) is others:
            return values
        following = iter(made)
        return [None if value is None else next(following) for value in values]

    return convert


def _lists_of(convert_items: _Convert) -> _Convert:
    def convert(values: Sequence[Any]) -> Sequence[Any]:
        items = [*chain.from_iterable(_require(list, values))]
        if (made := convert_items(items)) is items:
            return values
        following = iter(made)
        return [[*islice(following, len(value))] for value in values]

    return convert


def _maps_of(fields: dict[str, _Convert]) -> _Convert:
    names = {tuple(fields)}

    def convert(values: Sequence[Any]) -> Sequence[Any]:
        if not names.issuperset(map(tuple, _require(dict, values))):
            raise NotExact
        maps = values
        columns = zip(*map(dict.values, values), strict=True)
        for (name, convert_field), column in zip(fields.items(), columns, strict=False):  # no values, no columns
            if (made := convert_field(column)) is not column:
                maps = [*map(dict.copy, values)] if maps is values else maps
                for mapping, item in zip(maps, made, strict=True):
                    mapping[name] = item
        return maps

    return convert
