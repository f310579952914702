"""Compares a value with ``back``, what pydantic reads from its encoded form, to refuse one that would change.

``==`` would refuse NaN, miss fields with ``compare=False``, and name no path. Only these differences are allowed:

- a tuple has become a list, or a scalar an equal one;
- pydantic has filled in a field with ``compare=False`` that was None;
- an ``AfterValidator`` has chosen a subclass with equal contents.

A `Layout` describes a class with fields: ``contents`` returns the values of an object by name, and ``uncompared`` names
the fields with ``compare=False``.
"""

from collections import deque
from collections.abc import Collection, Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property
from pathlib import PurePath
from typing import Any, Final

import pydantic

from swimring.codec.values.drafts import Check, Draft, current_checks
from swimring.codec.values.unknown_fields import ExtendedDict, attached_unknown
from swimring.codec.values.validator import DECLARE_A_UNION, ShapeError, Violation, differs, distinct_names

from .layouts import SCALARS, Layout, layout_of

_MISSING: Final = sentinel("_MISSING")
_UNCHANGED: Final = "a value that pydantic reads back as it is"
_LASTING_NAMES: Final = (
    "a field, a text key, or a key of the declared type. Convert a datetime in the hour that occurs twice with "
    "astimezone(UTC)"
)
_AS_PLAIN_DATA: Final = (
    "plain data, since the annotation does not choose this class. Convert it first, as with Anthropic's "
    "block.to_dict(), or pydantic-ai's ModelMessagesTypeAdapter.validate_json(result.new_messages_json())"
)
_WRITTEN_WHOLE: Final = (Enum, date, time, timedelta, PurePath, pydantic.AnyUrl, pydantic.SecretStr)


def read_back(check: Check, value: object, wire: object) -> Any:
    """Return the correction of a check that compares ``value`` with what pydantic reads from ``wire``.

    A draft queues the check only if ``wire`` and the classes in ``value`` would show each change of it.
    """
    checks = current_checks.get()
    if isinstance(checks, Draft):
        parts = _written_parts(value)
        if parts is None:
            return check(value, wire)
        checks.classes += map(type, parts)
    return checks.read_back((check, value, wire))


def _written_parts(value: object) -> list[object] | None:
    """Return a value and all that it contains; None if it may hold more than is written, as a private attribute."""
    parts: list[Any] = [value]
    for part in parts:
        if type(part) in SCALARS:
            continue
        if type(part) in (list, tuple, set, frozenset):
            parts += part
        elif type(part) is dict:
            parts += [*part, *part.values()]
        elif (layout := layout_of(type(part))) is not None:
            contents = layout.contents(part)
            if contents.keys() != layout.names and contents.keys() != layout.fields(part).keys():
                return None
            parts += contents.values()
        elif not isinstance(part, _WRITTEN_WHOLE):
            return None
    return parts


def compare(value: Any, back: Any, narrowed: Collection[type]) -> None:
    """Raise a `Violation` at the first difference. The classes in ``narrowed`` may come back as subclasses."""
    kind = type(value)
    if (layout := layout_of(kind)) is not None:
        _compare_objects(value, back, layout, narrowed)
    elif isinstance(value, (list, tuple, deque)):
        _compare_arrays(value, back, narrowed)
    elif isinstance(value, (dict, Mapping)):
        if not isinstance(back, dict if kind is ExtendedDict else kind):
            raise _difference(value, back)
        if unknown := attached_unknown(value):  # they are written with the dict, and a reader may put them into it
            back = {name: item for name, item in back.items() if name in value or name not in unknown}
        _compare_entries(value, back, narrowed)
    elif differs(value, back) and not _are_nan(value, back):
        raise _difference(value, back)


def _compare_objects(value: Any, back: Any, layout: Layout, narrowed: Collection[type]) -> None:
    other: Layout | None = layout if type(back) is type(value) else layout_of(type(back))
    if other is None:
        raise _difference(value, back)
    if other.origin is not layout.origin:
        is_narrowed = type(value) in narrowed and isinstance(back, type(value))
        if not is_narrowed:
            raise _difference(value, back)
    ours = layout.contents(value)
    theirs = other.contents(back)
    if ours.keys() != theirs.keys():
        ours = _without_caches(value, layout, theirs)
        theirs = _without_caches(back, other, ours)
    if layout.uncompared:
        theirs = theirs | {name: None for name in layout.uncompared if ours.get(name, _MISSING) is None}
    _compare_entries(ours, theirs, narrowed)


def _without_caches(value: object, layout: Layout, shared: Collection[str]) -> dict[str, Any]:
    """Return the contents of an object without cached properties, and without ``_names`` that only it has got."""
    contents = dict(layout.contents(value))
    for name in getattr(value, "__dict__", {}).keys() - shared:
        if name.startswith("_") or isinstance(getattr(type(value), name, None), cached_property):
            del contents[name]
    return contents | layout.fields(value)


def _compare_arrays(value: Any, back: Any, narrowed: Collection[type]) -> None:
    is_alike = type(back) is type(value) or (type(value) is tuple and isinstance(back, (list, tuple)))
    if not is_alike or len(value) != len(back):
        raise _difference(value, back)
    if isinstance(value, deque) and value.maxlen != back.maxlen:
        raise Violation("a deque that would lose its maxlen", _UNCHANGED)
    for index, (item, other) in enumerate(zip(value, back, strict=True)):
        if item is not other:
            try:
                compare(item, other, narrowed)
            except ShapeError as error:
                error.add_path(index)
                raise


def _compare_entries(ours: Mapping[Any, Any], theirs: Mapping[Any, Any], narrowed: Collection[type]) -> None:
    # Add the names that only ``theirs`` has, so that the loop reports them.
    if len(theirs) > len(ours):
        ours = {**dict.fromkeys(theirs, _MISSING), **ours}
    for name, item in ours.items():
        other = theirs.get(name, _MISSING)
        if item is not other:
            try:
                compare(item, other, narrowed)
            except ShapeError as error:
                error.add_path(name if isinstance(name, str) else repr(name))
                raise


def _are_nan(value: object, back: object) -> bool:
    return isinstance(value, (float, Decimal)) and type(back) is type(value) and str(value) == str(back)


def _difference(value: object, back: object) -> Violation:
    """Return the error for two values. It shows only their types, since either may be a secret."""
    name, other = distinct_names(type(value), type(back))
    if value is _MISSING:
        return Violation(f"nothing, which would come back as {other}", _UNCHANGED)
    if back is _MISSING:
        return Violation("a key or attribute that would not come back as it is", _LASTING_NAMES)
    if type(back) is type(value):
        return Violation(f"{type(value).__name__}, which would come back changed", _UNCHANGED)
    found = f"{name}, which would come back as {other}"
    if layout_of(type(value)) is None:
        return Violation(found, f"{_UNCHANGED}: convert it to {other} first")
    if layout_of(type(back)) is None:
        return Violation(found, _AS_PLAIN_DATA)
    return Violation(found, f"{other} itself: {DECLARE_A_UNION}")
