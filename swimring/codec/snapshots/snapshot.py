"""Shows whether objects have changed, without converting them.

A `Snapshot` holds each reference that a ``dump`` could follow from some objects: to the items of containers, and to the
fields of objects. It compares them by identity, which tells 1 from True and 1.0, and sees the order of a dict and the
zone of a datetime. All objects of one type and level form a *group*, so that no step of Python is needed for each.

Invariant: while a snapshot stands, ``dump`` would write what it wrote before. So there is no snapshot of objects that
hold a type which is not known here, such as an array of numpy, a registered type, or a subclass of a container.
"""

import datetime
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from itertools import chain
from operator import attrgetter, is_
from typing import Any, Final, NamedTuple, TypeAlias
from uuid import UUID

from swimring.codec.cbor import MAX_DEPTH
from swimring.codec.classes.lost_attributes import may_compare_attributes
from swimring.codec.classes.struct_types import ClassType, NamedTupleType
from swimring.codec.classes.structs import loose_struct_type
from swimring.codec.compiler import registered_types
from swimring.codec.values.unknown_fields import ExtendedDict

_Read: TypeAlias = Callable[[Sequence[Any]], Iterable[Any]]

_IMMUTABLE: Final = frozenset({
    type(None), bool, int, float, str, bytes, Decimal, UUID,
    datetime.date, datetime.datetime, datetime.time, datetime.timedelta,
})  # fmt: skip
_ARRAYS: Final = (list, tuple, deque, set, frozenset)
_MAPS: Final = (dict, defaultdict, Counter, OrderedDict, ExtendedDict)
_MOST_REFERENCES: Final = 2**20
"""No state that can be stored has so many. One that contains itself may have any number."""


class _Layout(NamedTuple):
    """The references in the objects of one type. Each function reads one column of a group."""

    parts: Sequence[_Read] = ()
    hidden: Sequence[_Read] = ()
    """These may lead out of the state, as to a parent. So they are not followed, and have to be immutable."""
    is_container: bool = False


_LEAF: Final = _Layout()


@lru_cache(maxsize=4096)
def _layout_of(kind: Any, registered: tuple[type, ...]) -> _Layout | None:
    """Return None for a type whose ``dump`` may read more than the references that are known here."""
    if issubclass(kind, registered):
        return None
    if kind in _IMMUTABLE or issubclass(kind, Enum):
        return _LEAF
    if kind in _MAPS:
        return _Layout([chain.from_iterable, partial(_values_of, kind)], is_container=True)
    found = loose_struct_type(kind)
    if kind in _ARRAYS or isinstance(found, NamedTupleType):
        return _Layout([chain.from_iterable], is_container=True)
    if not isinstance(found, ClassType) or issubclass(kind, (*_ARRAYS, Mapping, bytearray)):
        return None
    if found.descriptors or may_compare_attributes(found):
        return None
    names = [field.name for field in found.fields if not field.hidden]
    if found.takes_extra:
        names.append("__pydantic_extra__")
    hidden = [partial(map, attrgetter(field.name)) for field in found.fields if field.hidden]
    return _Layout([partial(map, attrgetter(name)) for name in names], hidden)


def _values_of(kind: Any, maps: Sequence[Any]) -> Iterable[Any]:
    return chain.from_iterable(map(kind.values, maps))


class Snapshot:
    """The references that lead from some objects to all their parts."""

    __slots__ = ("_columns", "_lengths", "references")

    def __init__(self) -> None:
        """Begin without references: see `take_snapshot`."""
        self._columns: list[tuple[_Read, Sequence[Any], Sequence[Any]]] = []
        """How to read a column, its group, and the references that it had."""
        self._lengths: list[tuple[Sequence[Any], list[int]]] = []
        self.references = 0

    def add_column(self, read: _Read, group: Sequence[Any]) -> Sequence[Any]:
        """Note the references that ``read`` finds in ``group``, and return them."""
        column = tuple(read(group))
        self._columns.append((read, group, column))
        self.references += len(column)
        return column

    def add_lengths(self, containers: Sequence[Any]) -> None:
        """Note where the items of each container end, which their common column does not show."""
        self._lengths.append((containers, [*map(len, containers)]))
        self.references += len(containers)

    def stands(self) -> bool:
        """Return whether each reference is as it was."""
        for containers, lengths in self._lengths:
            if [*map(len, containers)] != lengths:
                return False
        try:
            return all(all(map(is_, read(group), column)) for read, group, column in self._columns)
        except AttributeError:  # a field was deleted
            return False


def take_snapshot(objects: Sequence[Any]) -> Snapshot | None:
    """Walk from ``objects`` to all their parts, level by level. Return None if a change could go unnoticed."""
    snapshot = Snapshot()
    registered = registered_types()
    level = [objects]
    for _ in range(MAX_DEPTH):
        inner: list[Sequence[Any]] = []
        for kind, group in _groups_in(level, registered).items():
            layout = _layout_of(kind, registered)
            if layout is None:
                return None
            if snapshot.references + (sum(map(len, group)) if layout.is_container else 0) > _MOST_REFERENCES:
                return None
            if layout.is_container:
                snapshot.add_lengths(group)
            else:
                snapshot.add_column(partial(map, type), group)  # a program may assign `__class__`
            try:
                inner += [snapshot.add_column(read, group) for read in layout.parts]
                hidden = [snapshot.add_column(read, group) for read in layout.hidden]
            except AttributeError:  # a field is not set
                return None
            if _groups_in(hidden, registered):
                return None
        if not inner:
            return snapshot
        level = inner
    return None


def _groups_in(columns: list[Sequence[Any]], registered: tuple[type, ...]) -> dict[type, list[Any]]:
    """Return the objects that have parts, by their type."""
    groups: dict[type, list[Any]] = {}
    for column in columns:
        kinds = {*map(type, column)}
        for kind in kinds:
            if _layout_of(kind, registered) is not _LEAF:
                group = groups.setdefault(kind, [])
                group += column if len(kinds) == 1 else [part for part in column if type(part) is kind]
    return groups
