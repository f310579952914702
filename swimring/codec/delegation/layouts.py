"""Where the objects of a model or a dataclass hold their contents.

For some classes, swimring lets pydantic read the values. It still walks through such objects itself: to encode them,
and to compare them with what pydantic reads back. A `Layout` gives these walks the fields of a class. No annotation
has to be resolved for that.
"""

import dataclasses
from collections.abc import Callable
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, Literal, get_origin
from uuid import UUID

import pydantic
from pydantic_core import PydanticUndefined

from swimring.codec.values.hints import unwrap, without_arguments

SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes, Decimal, UUID})
"""The types that can be encoded as they are, so that a walk through a value need not look into them."""


class Layout:
    """The fields of one class."""

    def __init__(self, kind: Any) -> None:
        """Describe a model or a dataclass."""
        self.is_model: Final = issubclass(kind, pydantic.BaseModel)
        self.is_root: Final = issubclass(kind, pydantic.RootModel)
        self.origin: Final[type] = without_arguments(kind)
        """The class without its type arguments. A ``Page(...)`` equals a ``Page[int](...)``."""
        declared = kind.model_fields if self.is_model else {field.name: field for field in dataclasses.fields(kind)}
        self._order: Final = tuple(declared)
        self.names: Final = frozenset(declared)
        self.uncompared: Final = frozenset(
            name for name, field in declared.items() if not getattr(field, "compare", True)
        )
        """The fields with ``compare=False``. Where one was None, pydantic may fill it in when it reads the object."""
        defaults = {name: _default_of(field) for name, field in declared.items() if not _is_tag(field)}
        self.defaults: Final = {name: value for name, value in defaults.items() if value is not PydanticUndefined}
        """The defaults, by which a writer leaves fields out. A ``Literal`` field stays: it may select the class."""
        self._has_slots: Final = any(vars(base).get("__slots__") for base in kind.__mro__)

    def fields(self, value: Any) -> dict[str, Any]:
        """Return a new map of the declared fields of an object, and of the extra ones of a model."""
        if not self.is_model:
            return {name: getattr(value, name, None) for name in self._order}
        held: dict[str, Any] = value.__dict__
        if tuple(held) != self._order:
            held = {name: held[name] for name in self._order if name in held}
        return held | (value.__pydantic_extra__ or {})

    def contents(self, value: Any) -> dict[str, Any]:
        """Return all that an object holds, also its private attributes. The caller must not change the map."""
        held: dict[str, Any] = getattr(value, "__dict__", {})
        if self.is_model:
            return held | (value.__pydantic_extra__ or {}) | (value.__pydantic_private__ or {})
        return held | self.fields(value) if self._has_slots else held


@lru_cache(maxsize=4096)
def _layout_of(kind: type) -> Layout | None:
    return Layout(kind) if issubclass(kind, pydantic.BaseModel) or dataclasses.is_dataclass(kind) else None


# The alias has a plain signature. To a type checker, the cached function takes any hashable arguments.
layout_of: Final[Callable[[type], Layout | None]] = _layout_of
"""Returns the layout of a model or a dataclass; None for any other class."""


def _default_of(field: Any) -> object:
    # These two factories always give an equal value, and run no code of the program.
    return field.default_factory() if field.default_factory in (list, dict) else field.default


def _is_tag(field: Any) -> bool:
    if isinstance(field, dataclasses.Field):
        return "Literal" in str(field.type)  # its annotation may be text
    return get_origin(unwrap(field.annotation)) is Literal
