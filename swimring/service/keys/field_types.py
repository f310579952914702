"""The declared type of a field of ``find_by``, and the values that a search may compare with it.

An entry holds a number, a text or bytes, and all numbers sort before all texts. So the bound ``"2"`` on a field of
numbers would not be an error, but lie behind every key. A value of another kind than its field is therefore converted
exactly, or refused. Constraints do not apply: a bound need not be a value that a state could have.
"""

from __future__ import annotations

import enum
import inspect
import json
import re
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Any, Final, Literal, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from swimring.codec import struct_type, unwrap
from swimring.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping


def _read_moment(text: str) -> datetime:
    moment = datetime.fromisoformat(text)
    return moment if moment.utcoffset() is not None else moment.replace(tzinfo=UTC)


def _read_day(text: str) -> date:
    try:
        return date.fromisoformat(text)
    except ValueError:
        return _read_moment(text)


_READERS: Final[Mapping[type, Callable[[str], object]]] = {
    bool: lambda text: {"true": True, "false": False}[text.lower()],
    int: Decimal,
    float: Decimal,
    Decimal: Decimal,
    timedelta: Decimal,
    str: str,
    bytes: bytes.fromhex,
    UUID: UUID,
    datetime: _read_moment,
    date: _read_day,
    time: time.fromisoformat,
}
"""The classes that can be indexed, each with what reads it from a text. A class stands before its base."""
_NUMBERS: Final = frozenset({bool, int, float, Decimal, timedelta})
_SHAPES: Final[Mapping[type, str]] = {
    UUID: "00000000-0000-0000-0000-000000000000",
    datetime: "0000-00-00T00:00:00.000000",
    date: "0000-00-00",
    time: "00:00:00.000000",
}
"""The classes whose entries are texts. The beginning of such a text is a bound, too: ``"2030-01"``."""
_OF_PYDANTIC: Final[Mapping[str, type]] = {"Datetime": datetime, "Date": date, "EmailStr": str}
"""By the end of their names, markers such as ``AwareDatetime``, which are no subclasses of their values' class."""


class FieldType:
    """The annotation of one attribute or property. Without one, or with ``Any``, each value is taken as it is."""

    def __init__(self, kind: Any, name: str) -> None:
        """Read the annotation of ``name`` in the class ``kind``, which may be a generic one with its arguments."""
        try:
            hint = _hint_of(kind, name)
        except (ConfigError, KeyError, NameError, TypeError):
            hint = object
        classes = dict.fromkeys(_classes_in(hint))
        self._name = name
        self._is_optional = NoneType in classes
        self._classes = [one for one in classes if one is not NoneType]
        # A base of a class that can be indexed, such as Sequence or object, may stand for any value.
        self._is_open = not self._classes or any(map(_is_abstract, self._classes))
        self._bases = [base for one in self._classes for base in _bases_of(one)]

    def __str__(self) -> str:
        return " | ".join(one.__name__ for one in self._classes)

    @property
    def can_be_indexed(self) -> bool:
        """Whether any value of the type can."""
        return self._is_open or bool(self._bases)

    def convert(self, value: object, *, is_bound: bool) -> object:
        """Return ``value`` as one of the field's kind.

        Raises:
            ConfigError: no such value means the same.
        """
        plain = value.value if isinstance(value, enum.Enum) else value
        base = _base_of(type(plain))
        bases = self._bases
        if self._is_open or base is None or not bases or base in bases:
            return value
        if (base in _NUMBERS and not _NUMBERS.isdisjoint(bases)) or (base in _SHAPES and str in bases):
            return value  # their entries are alike
        if isinstance(plain, str) and bases != [bytes]:
            return self.read(plain, is_bound=is_bound)
        if isinstance(plain, datetime) and date in bases:
            if plain.time() == time():
                return plain.date()
            if is_bound and plain.date() < date.max:  # a day counts as its first moment, which lies before this one
                return plain.date() + timedelta(days=1)
        elif isinstance(plain, date) and datetime in bases:
            return datetime.combine(plain, time(), UTC)
        raise self._refusal(value)

    def read(self, text: str, *, is_bound: bool) -> object:
        """Return the value that a text means, as the first class of a union that can read it; raises as `convert`."""
        if self._is_open or not self._bases:
            with suppress(ValueError):
                return json.loads(text, parse_float=Decimal)
            return text
        for one in self._classes:
            if issubclass(one, enum.Enum):
                members = {**one.__members__, **{str(member.value): member for member in one}}
                if text in members:
                    return members[text]
                if not is_bound:
                    continue
            for base in _bases_of(one):
                shape = re.sub("[0-9a-f]" if base is UUID else "[0-9]", "0", text)
                if is_bound and base in _SHAPES and _SHAPES[base].startswith(shape):
                    return text
                with suppress(ValueError, KeyError, ArithmeticError):
                    return self.convert(_READERS[base](text), is_bound=is_bound)
        raise self._refusal(text)

    def read_argument(self, text: str, *, is_bound: bool) -> object:
        """Return what `read` does for an argument of a command, in which ``null`` is None, and ``"42"`` a text."""
        if text == "null" and self._is_optional:
            return None
        if str in self._bases and {*self._bases} != {str} and re.fullmatch('".*"', text):
            return text[1:-1]
        return self.read(text, is_bound=is_bound)

    def _refusal(self, value: object) -> ConfigError:
        return ConfigError(self._name, value, f"a value of the type {self}")


def _hint_of(kind: Any, name: str) -> Any:
    member = inspect.getattr_static(get_origin(kind) or kind, name, None)
    if (getter := getattr(member, "fget", None) or getattr(member, "func", None)) is not None:
        return get_type_hints(getter)["return"]
    described = struct_type(kind, name)
    fields = {} if described is None else {field.name: field.hint for field in described.fields}
    return fields[name] if name in fields else get_type_hints(get_origin(kind) or kind)[name]


def _classes_in(hint: Any) -> Iterator[type]:
    origin = get_origin(hint := unwrap(hint))
    if origin is Literal:
        yield from map(type, get_args(hint))
    elif origin in {Union, UnionType}:
        for member in get_args(hint):
            yield from _classes_in(member)
    elif (meant := getattr(hint, "__value__", None)) is not None:
        yield from _classes_in(meant)  # an alias with arguments
    elif not isinstance(kind := origin or hint, type) or kind is Any:
        yield object
    else:
        markers = _OF_PYDANTIC.items() if kind.__module__.startswith("pydantic.") else ()
        yield next((meant for end, meant in markers if kind.__name__.endswith(end)), kind)


def _is_abstract(kind: type) -> bool:
    return getattr(kind, "_is_protocol", False) or (
        _base_of(kind) is None and any(issubclass(base, kind) for base in (*_READERS, enum.Enum))
    )


def _base_of(kind: type) -> type | None:
    return next((base for base in _READERS if issubclass(kind, base)), None)


def _bases_of(kind: type) -> list[type]:
    kinds = dict.fromkeys(type(member.value) for member in kind) if issubclass(kind, enum.Enum) else [kind]
    return [base for one in kinds if (base := _base_of(one)) is not None]
