"""States of each kind of class that an undo has to keep. Each has the list ``items``, and containers in ``pots``."""

from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from functools import cached_property

import attrs
import pydantic


@dataclass
class Plain:
    items: list[int] = field(default_factory=list)
    pots: dict[str, list[int]] = field(default_factory=lambda: {"a": []})


@dataclass(frozen=True, slots=True)
class FrozenSlots:
    items: list[int] = field(default_factory=list)
    pots: OrderedDict[str, deque[int]] = field(default_factory=lambda: OrderedDict(a=deque()))


@attrs.define
class Attrs:
    items: list[int] = attrs.Factory(list)
    pots: defaultdict[str, list[int]] = attrs.Factory(lambda: defaultdict(list, a=[]))

    @cached_property
    def never_computed(self):
        raise AssertionError


@attrs.frozen
class FrozenAttrs:
    items: list[int] = attrs.Factory(list)
    pots: dict[str, Counter[int]] = attrs.Factory(lambda: {"a": Counter()})


class Model(pydantic.BaseModel, validate_assignment=True, extra="allow"):
    items: list[int] = []
    pots: dict[str, list[int]] = {"a": []}


class FrozenModel(pydantic.BaseModel, frozen=True):
    items: list[int] = []
    pots: dict[str, list[int]] = {"a": []}


@dataclass
class Sets:
    items: list[int] = field(default_factory=list)
    pots: dict[str, set[int]] = field(default_factory=lambda: {"a": set()})


@dataclass
class Indexed(Plain):
    def __post_init__(self):
        self.index = {}


KEPT = Plain, FrozenSlots, Attrs, FrozenAttrs, Model, FrozenModel
MAY_BE_REPLACED = Sets, Indexed
"""An undo replaces these if a set comes back in another order, and always because of the index."""


def add_to(container, item):
    if isinstance(container, set | Counter):
        container.update([item])
    else:
        container.append(item)


def all_items(state):
    return [*state.items, *(item for pot in state.pots.values() for item in pot)]
