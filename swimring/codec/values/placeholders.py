"""Lets a large container of a state write a placeholder, and leave its items to the look that is running.

The compiler asks for that only where nothing around the container reads its wire value, except by loading it: see
`Form.in_pieces`.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from datetime import date
from typing import Any, Final
from uuid import UUID

from .drafts import Draft, current_checks
from .validator import ANYTHING, ARRAY, MAP, Convert, Form, ShapeError, Validator

MANY: Final = 16
"""The items from which a container is large."""
_ARRAYS: Final = frozenset({list, tuple, deque})
_MAPS: Final = frozenset({dict, defaultdict, Counter, OrderedDict})
_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
_DISTINCT_KEYS: Final = ({str}, {bytes}, {int}, {UUID}, {date})
"""Unequal keys of one of these types stay unequal on the wire. A key in two pieces would make the state unreadable."""


class Placeholder(bytes):
    """The wire value of a container that is written in pieces. It differs whenever their CBOR does."""

    load_pieces: Callable[[Convert], list[Any]]
    """Returns each piece as a reader would load it."""


def dumping_pieces(dump: Convert, item: Validator, form: Form, *, is_map: bool = False) -> Convert:
    """Return ``dump`` of a container of ``item``, which also has to take some of its items as a list or a dict."""
    if not _may_have_pieces(item, form):
        return dump
    of_piece = Validator(allowed="", load=dump, dump=dump, kinds=ANYTHING)
    takes = _MAPS if is_map else _ARRAYS

    def dump_or_leave(value: Any) -> object:
        is_large = type(value) in takes and len(value) >= MANY
        if not is_large or not isinstance(draft := current_checks.get(), Draft):
            return dump(value)
        if _SCALARS.issuperset(map(type, value.values() if is_map else value)):
            return dump(value)
        if is_map and {*map(type, value)} not in _DISTINCT_KEYS:
            return dump(value)
        return draft.write_large(of_piece, value)

    return dump_or_leave


def loading_pieces(load: Convert, item: Validator, form: Form) -> Convert:
    """Return ``load`` of a container, which also takes a placeholder, for the read-back of a class around it."""
    if not _may_have_pieces(item, form):
        return load

    def load_or_join(wire: Any) -> object:
        if type(wire) is not Placeholder:
            return load(wire)
        try:
            pieces = wire.load_pieces(load)
        except ShapeError as error:  # a model would then get the placeholder, to convert it by itself
            raise TypeError("only the whole container can be read back") from error
        if type(pieces[0]) is dict:
            return {key: value for piece in pieces for key, value in piece.items()}
        return type(pieces[0])([value for piece in pieces for value in piece])

    return load_or_join


def _may_have_pieces(item: Validator, form: Form) -> bool:
    return form.in_pieces and not item.kinds.isdisjoint(ARRAY | MAP | ANYTHING)
