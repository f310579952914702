"""Checks of the input that pydantic has read for a web client, so that models refuse what the codec refuses.

pydantic makes a float of ``"NaN"``, and a model ignores unknown names, also those of notes and hidden fields. Only the
result shows which member of a union has read a value. So the JSON and the result are walked side by side.
"""

from __future__ import annotations

import math
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from swimring.codec import NOTES, ClassType, ShapeError, classes_in

if TYPE_CHECKING:
    from collections.abc import Iterable

_PLAIN: Final = frozenset({type(None), bool, int, str})


class InputCheck:
    """Refuses numbers that are not finite, notes and hidden fields in the input of one annotation."""

    def __init__(self, hint: Any) -> None:
        """Find the classes in ``hint``."""
        self._classes = {
            found.kind: (found, NOTES | {field.name for field in found.fields if field.hidden})
            for found in classes_in(hint)
            if isinstance(found, ClassType)
        }

    def check(self, sent: Any, made: Any) -> None:
        """Check the value that pydantic has ``made`` of the JSON that was ``sent``.

        Raises:
            ShapeError: a part of it is refused.
        """
        if isinstance(made, float):
            if not math.isfinite(made):
                raise ShapeError(str(made), "a finite number")
        elif (known := self._classes.get(type(made))) is not None:
            found, reserved = known
            if found.is_root:
                self.check(sent, made.root)
            elif isinstance(sent, dict):
                if not reserved.isdisjoint(sent):
                    name = min(reserved.intersection(sent))
                    raise ShapeError("a name that only the server may set", f"a field of {found.name}", (name,))
                for name, item in sent.items():
                    if type(field := found.get(made, found.aliases.get(name, name), None)) not in _PLAIN:
                        self._check_each([(name, item, field)])
        elif isinstance(made, dict) and isinstance(sent, dict):
            if not _is_plain(made.values()):
                # The keys of a TypedDict change their order, and those of other maps their type.
                items = [made.get(name) for name in sent] if made.keys() <= sent.keys() else made.values()
                self._check_each(zip(sent, sent.values(), items, strict=False))
        elif isinstance(made, (list, tuple, deque, set, frozenset)) and isinstance(sent, list) and not _is_plain(made):
            self._check_each(zip(range(len(sent)), sent, made, strict=False))

    def _check_each(self, parts: Iterable[tuple[str | int, object, object]]) -> None:
        for step, sent, made in parts:
            if type(made) not in _PLAIN:
                try:
                    self.check(sent, made)
                except ShapeError as error:
                    error.add_path(step)
                    raise


def _is_plain(items: Any) -> bool:
    """Return whether a quick look shows that no item needs a check."""
    kinds = set(map(type, items))
    if kinds <= _PLAIN:
        return True
    with suppress(OverflowError):
        return all(issubclass(kind, (int, float)) for kind in kinds) and math.isfinite(sum(items))
    return False
