"""``find_by``: the entries of a state in its indexes, and a search as one range of such an index.

An entry is the values of the fields and then the key, as bytes that sort as the values do. So one B-tree serves all
declarations without any DDL, and a search reads no more than its page. docs/spec/records.md has the bytes.
"""

from __future__ import annotations

import enum
import hashlib
import inspect
import json
import re
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, TypeVar, get_args, get_origin, get_type_hints
from uuid import UUID

from swimring.codec import upgrade_versions
from swimring.errors import ConfigError
from swimring.state import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from swimring.identity import Key

S = TypeVar("S")

MAX_INDEXES: Final = 8
MAX_FIELDS: Final = 4
VIEW: Final = ""
"""The name of the entry that has all fields as JSON, for the view ``swimring_fields``."""
_SORTED_BYTES: Final = 128
_SHOWN_CHARACTERS: Final = 1_024
_UNSHOWN: Final = re.compile("[\0\ud800-\udfff]")
_quote: Final = json.JSONEncoder(ensure_ascii=False).encode
_NONE, _NEGATIVE, _ZERO, _POSITIVE, _TEXT, _BYTES = (bytes([tag]) for tag in range(1, 7))
_KINDS: Final = (
    "None, a bool, a finite number, str, bytes, UUID, date, time, timedelta, a datetime with a time zone, or an enum "
    "of these"
)


@dataclass(frozen=True)
class Found(Generic[S]):
    """One page of a search."""

    states: dict[Key, S]
    """The states by key, in the order of the search."""
    after: str | None
    """The argument ``after`` for the next page, which may be empty; None behind the last page."""


class Indexes:
    """The indexes of one `own_keys`.

    Attributes:
        kind: the class of the state.
        fields: by the name of each index, its fields.
    """

    def __init__(self, find_by: Sequence[str | Sequence[str]], kind: Any, keys: object, *, setting: str) -> None:
        """Check ``find_by`` of the states ``kind`` of the pattern ``keys``.

        Raises:
            ConfigError: there are too many indexes or fields, or the class lacks one of the fields.
        """
        self.kind: Final = get_origin(kind) or kind
        self._setting: Final = setting
        indexes = _read_declaration(find_by, self.kind, setting=setting)
        # An upgrade can change what a field means, and entries in cents must not answer a search in euros.
        meaning = f"{re.sub(r' at 0x[0-9a-f]+', '', str(keys))} {upgrade_versions(kind)}"
        self.fields: Final = {
            hashlib.blake2b(f"{one} {meaning}".encode(), digest_size=8).hexdigest(): one for one in indexes
        }
        self._names: Final = dict.fromkeys(name for fields in indexes for name in fields)

    def entries(self, state: object, key: bytes) -> dict[str, bytes | None]:
        """Return the entry of each index, and that of the view.

        Raises:
            ConfigError: a field has a type that cannot be sorted.
            Exception: a property raised it.
        """
        values = {name: _plain(self._read_field(state, name), name) for name in self._names}
        parts = {name: _to_sorted(value) for name, value in values.items()}
        entries: dict[str, bytes | None] = {
            index: b"".join([*(parts[name] for name in fields), b"\0", key]) for index, fields in self.fields.items()
        }
        members = ",".join(f'"{name}":{_to_json(value)}' for name, value in values.items())
        entries[VIEW] = f"[{_to_json(key.decode(errors='backslashreplace'))},{{{members}}}]".encode()
        return entries

    def _read_field(self, state: Any, name: str) -> object:
        return state.get(name) if issubclass(self.kind, dict) else getattr(state, name)  # a TypedDict is a dict

    def no_entries(self) -> dict[str, bytes | None]:
        """Return the entries of a row that is in no index."""
        return dict.fromkeys((VIEW, *self.fields))

    def plan(
        self, where: Mapping[str, object], *, order: str, start: object, stop: object, limit: int
    ) -> tuple[str, Span]:
        """Return the index and its range for the arguments of `TypedCaller.find`.

        Raises:
            ConfigError: no index fits, or a value cannot be sorted.
        """
        count, by = len(where), (order.removeprefix("-"),) if order else ()
        fitting = [
            (len(fields), index)
            for index, fields in self.fields.items()
            if {*fields[:count]} == {*where} and fields[count : count + len(by)] == by
        ]
        if not fitting:
            needed = f"this search needs an index that begins with {(*where, *by)}"
            raise ConfigError(self._setting, [*self.fields.values()], needed)
        if not order and (start is not None or stop is not None):
            raise ConfigError("order", None, "name the field whose values start and stop limit")
        index = min(fitting, key=lambda one: one[0])[1]  # without further fields, ties go by key
        prefix = b"".join(_to_sorted(_plain(where[name], name)) for name in self.fields[index][:count])
        lowest = b"" if stop is None else _NEGATIVE  # None is in no range
        first = lowest if start is None else _to_sorted(_plain(start, "start"))
        end = b"\xff" if stop is None else _to_sorted(_plain(stop, "stop"))
        return index, Span(first=prefix + first, end=prefix + end, limit=limit, reverse=order.startswith("-"))

    def plan_texts(
        self, where: Mapping[str, str], *, order: str, start: str | None, stop: str | None
    ) -> tuple[str, Span]:
        """Return what `plan` does for values from a command line, which are read by the annotations of their fields."""
        first, end = (
            None if text is None else self._from_text(order.removeprefix("-"), text) for text in (start, stop)
        )
        values = {name: self._from_text(name, text) for name, text in where.items()}
        return self.plan(values, order=order, start=first, stop=end, limit=1)

    def _from_text(self, name: str, text: str) -> object:
        kinds = _kinds_of(self.kind, name)
        try:
            if text == "null" and (not kinds or type(None) in kinds):
                return None
            for kind in kinds:
                if issubclass(kind, enum.Enum):
                    return next((one for one in kind if text == str(one.value)), None) or kind[text]
                if issubclass(kind, str):
                    return text
                if read := next((read for base, read in _READERS.items() if issubclass(kind, base)), None):
                    return read(text)
        except (ValueError, KeyError, ArithmeticError):
            raise ConfigError(name, text, f"a value of the type {kinds[0].__name__}") from None
        with suppress(ValueError):  # a property without an annotation
            return json.loads(text, parse_float=Decimal)
        return text


def _kinds_of(kind: Any, name: str) -> list[type]:
    """Return the classes in the annotation of an attribute or property; none if that is unknown."""
    member = inspect.getattr_static(kind, name, None)
    getter = getattr(member, "fget", None) or getattr(member, "func", None)
    try:
        hints = [get_type_hints(kind)[name] if getter is None else get_type_hints(getter)["return"]]
    except (KeyError, NameError, TypeError):
        return []
    for hint in hints:  # the members of unions and the values of literals are added to the list
        hints += (type(one) if get_origin(hint) is Literal else one for one in get_args(hint))
    return [hint for hint in hints if isinstance(hint, type)]


def _read_moment(text: str) -> datetime:
    moment = datetime.fromisoformat(text)
    return moment if moment.utcoffset() is not None else moment.replace(tzinfo=UTC)


_READERS: Final[Mapping[type, Callable[[str], object]]] = {
    bool: lambda text: {"true": True, "false": False}[text.lower()],
    int: Decimal,
    float: Decimal,
    Decimal: Decimal,
    timedelta: Decimal,
    bytes: bytes.fromhex,
    UUID: UUID,
    datetime: _read_moment,
    date: date.fromisoformat,
    time: time.fromisoformat,
}
"""By the class of a field, what reads its value from a text. A class stands before its base."""


def _read_declaration(find_by: Any, kind: Any, *, setting: str) -> list[tuple[str, ...]]:
    allowed = f"a list of up to {MAX_INDEXES} attributes of the state, or of tuples of up to {MAX_FIELDS} attributes"
    if not isinstance(find_by, list | tuple) or len(find_by) > MAX_INDEXES:
        raise ConfigError(setting, find_by, allowed)
    indexes = [tuple(one) if isinstance(one, list | tuple) else (one,) for one in find_by]
    annotated = (name for base in getattr(kind, "__mro__", ()) for name in getattr(base, "__annotations__", ()))
    known = {*annotated, *(name for name in dir(kind) if not callable(getattr(kind, name, None)))}
    for fields in indexes:
        if not 0 < len(fields) <= MAX_FIELDS or not all(isinstance(name, str) for name in fields):
            raise ConfigError(setting, find_by, allowed)
        if len({*fields}) < len(fields):
            raise ConfigError(setting, fields, "an index has each attribute once")
        for name in fields:
            if name not in known or not name.isidentifier():
                raise ConfigError(setting, name, f"{getattr(kind, '__name__', kind)} has no such attribute or property")
    return indexes


def _plain(value: object, name: str) -> bool | Decimal | str | bytes | None:
    """Return a value in the form in which it is compared. Times are texts that sort as they do."""
    match value:
        case enum.Enum():
            return _plain(value.value, name)
        case None | bool() | str() | bytes():
            return value
        case int() | float() | Decimal():
            number = Decimal(str(float(value))) if isinstance(value, float) else Decimal(value)  # so 0.1 is 0.1
            if number.is_finite():
                return number
        case timedelta():
            return Decimal(f"{value // timedelta(microseconds=1)}e-6")
        case UUID():
            return str(value)
        case datetime():
            if value.utcoffset() is not None:
                return value.astimezone(UTC).isoformat(timespec="microseconds")
        case date():
            return value.isoformat()
        case time():
            if value.tzinfo is None:
                return value.isoformat(timespec="microseconds")
    raise ConfigError(f"find_by: {name}", type(value), _KINDS)


def _to_sorted(value: bool | Decimal | str | bytes | None) -> bytes:  # noqa: FBT001 - one of many types
    """Return bytes that sort as the value does, and that begin those of no other value."""
    if value is None:
        return _NONE
    if isinstance(value, str):
        return _TEXT + _terminated(value.encode(errors="surrogatepass"))
    if isinstance(value, bytes):
        return _BYTES + _terminated(value)
    if not value:
        return _ZERO
    number = Decimal(value)
    digits = "".join(map(str, number.as_tuple().digits)).rstrip("0")
    size = (number.adjusted() + 2**63).to_bytes(8) + _terminated(digits.encode())
    return _POSITIVE + size if number > 0 else _NEGATIVE + bytes(255 - byte for byte in size)


def _terminated(raw: bytes) -> bytes:
    if len(raw) > _SORTED_BYTES:  # PostgreSQL refuses a long entry, and with it the saves of all other keys
        raw = raw[:_SORTED_BYTES] + hashlib.blake2b(raw, digest_size=16).digest()
    return raw.replace(b"\0", b"\0\xff") + b"\0\0"


def _to_json(value: bool | Decimal | str | bytes | None) -> str:  # noqa: FBT001 - one of many types
    """Return JSON that PostgreSQL reads: one NUL or one number beyond its range would fail each query of the view."""
    if isinstance(value, Decimal) and len(text := str(value)) + abs(value.adjusted()) <= _SHOWN_CHARACTERS:
        return text
    if value is None or isinstance(value, bool):
        return json.dumps(value)
    text = value.hex() if isinstance(value, bytes) else str.__str__(value) if isinstance(value, str) else str(value)
    return _quote(_UNSHOWN.sub("\ufffd", text[:_SHOWN_CHARACTERS]))
