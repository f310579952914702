"""Sets that iterate alike in every process, for code that is replayed.

The order of a set of texts follows from the hash seed of the process. A workflow that loops over one would ask for its
steps in another order after a restart, and be stuck. So a loaded set iterates in the order in which it was stored.

A set whose members have the same hashes everywhere stays plain: stored journals rely on the order that Python gives it.
"""

import dataclasses
from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from .scalars import as_is
from .validator import Convert, Validator


class _InOrder:
    """Iterates over the members of ``order`` that it still has. Those that were added later follow, sorted."""

    order: Sequence[Any] = ()
    popped = 0
    """How many members of ``order`` `pop` has passed. Without it, emptying a set would take quadratic time."""

    def __iter__(self: Any) -> Iterator[Any]:
        stored = dict.fromkeys(member for member in self.order[self.popped :] if member in self)
        return iter([*stored, *sorted(self.difference(stored), key=repr)])

    def __repr__(self: Any) -> str:
        members = f"{{{', '.join(map(repr, self))}}}" if self else ""
        if isinstance(self, frozenset):
            return f"frozenset({members})"
        return members or "set()"


class _SetInOrder(_InOrder, set[Any]):
    def pop(self) -> Any:
        if not self:
            return super().pop()
        while self.popped < len(self.order) and self.order[self.popped] not in self:
            self.popped += 1
        if self.popped == len(self.order):  # only members that were added later are left
            self.order = [*self]
            self.popped = 0
        self.remove(first := self.order[self.popped])
        return first


class _FrozenSetInOrder(_InOrder, frozenset[Any]): ...


PLAIN_KINDS: Final[dict[type, type]] = {_SetInOrder: set, _FrozenSetInOrder: frozenset}
"""The types for which these stand."""


def in_stored_order(plain: Validator, load_member: Convert) -> Validator:
    """Return the validator of a set, whose loaded values keep the order of their members."""

    def load(value: Any) -> object:
        made = plain.load(value)
        # The decoder has made a set of what was written without an annotation, and has lost its order.
        return _ordered(made, map(load_member, value) if isinstance(value, list) else ())

    return dataclasses.replace(plain, load=load)


def with_sorted_sets(anything: Validator) -> Validator:
    """Return the validator for ``Any``, in whose loaded values each set is sorted. Others are returned unchanged."""
    return dataclasses.replace(anything, load=sort_sets) if anything.load is as_is else anything


def sort_sets(wire: Any) -> object:
    """Return a wire value whose sets iterate in a sorted order."""
    if type(wire) is dict:
        return {name: sort_sets(item) for name, item in wire.items()}
    if type(wire) is list:
        return [sort_sets(item) for item in wire]
    return _ordered(wire, ()) if isinstance(wire, set | frozenset) else wire


def _ordered(members: Any, order: Iterable[Any]) -> object:
    if len(members) < 2 or all(map(_has_stable_hash, members)):
        return members
    made = (_SetInOrder if isinstance(members, set) else _FrozenSetInOrder)(members)
    made.order = list(order)
    return made


def _has_stable_hash(value: Any) -> bool:
    if isinstance(value, tuple | frozenset):
        return all(map(_has_stable_hash, value))
    if getattr(getattr(value, "__dataclass_params__", None), "eq", False):  # its hash is that of its fields
        return all(_has_stable_hash(getattr(value, field.name)) for field in dataclasses.fields(value) if field.compare)
    return isinstance(value, int | float | Decimal | UUID | timedelta)
