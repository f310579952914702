"""Which annotations are delegated, which means that pydantic reads them: see `swimring.codec.delegation`.

The compiler asks for the smallest part that it has refused. If the answer is no, its error reaches the annotation
around that part, and it asks again.
"""

from __future__ import annotations

from dataclasses import MISSING, is_dataclass
from datetime import datetime
from enum import EnumType
from importlib.util import find_spec
from types import UnionType
from typing import TYPE_CHECKING, Annotated, Any, Union, get_args, get_origin

from swimring.codec.values.containers import LISTS, MAPS
from swimring.codec.values.hints import Seen, is_from, split, unwrap
from swimring.errors import ConfigError

from .input_validators import is_validator
from .struct_types import ClassType
from .structs import init_vars, loose_struct_type, parts_of
from .unions import LookAlike
from .upgrades import version_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from swimring.codec.delegation.adapters import Adapter

    from .struct_types import StructType


class FirmRefusal(ConfigError):
    """The refusal of a part, which also keeps each annotation around it from being delegated."""


def iterable_refusal(hint: object, where: str) -> FirmRefusal:
    """Return the error for an `Iterable` of which a model would make an iterator."""
    allowed = "a list: here it may be an iterator, which sending would use up. Or keep it in a dataclass, not a model"
    return FirmRefusal(where, hint, allowed)


def refusal_stands(error: ConfigError, annotation: object) -> bool:
    """Return whether the error of the compiler helps more than pydantic would."""
    if isinstance(error, LookAlike):  # the program can give tags to its own plain types
        is_for_pydantic = any(_is_made_for_pydantic(hint, marks) for hint, marks in _outer_parts(annotation))
        return not (is_for_pydantic or _are_distinct_enums(annotation))
    return isinstance(error, FirmRefusal)


def _are_distinct_enums(union: object) -> bool:
    """Return whether the members are enumerations that share no value, as generators of API clients write them."""
    kinds: list[Any] = [unwrap(one) for one in get_args(unwrap(union)) if one is not type(None)]
    if len(kinds) < 2 or not all(isinstance(kind, EnumType) for kind in kinds):
        return False
    values = [member.value for kind in kinds for member in kind]
    return all(values.count(one) == 1 for one in values)


def _is_made_for_pydantic(hint: object, marks: list[object]) -> bool:
    kind = get_origin(hint) or hint
    has_mark = any(is_from(type(one), "pydantic") for one in marks)
    return has_mark or hasattr(kind, "__pydantic_fields__") or _is_typed_dict(kind)


def find_adapter(annotation: object, registered: Collection[type]) -> Adapter | None:
    """Return pydantic's reader of an annotation; None if it has none, or would skip upgrades or a registered type."""
    hint, _marks = split(annotation)
    is_alias_of_text = isinstance(hint, str) and hint is not annotation  # such as one that contains itself
    is_type = is_alias_of_text or isinstance(hint, type) or get_origin(hint) is not None
    if not is_type or find_spec("pydantic") is None or find_spec("pydantic_core") is None:
        return None
    from swimring.codec.delegation.adapters import adapter_of  # noqa: PLC0415 - it imports pydantic

    parts = list(parts_of(hint))
    if _needs_init_var(hint):
        return None
    # As in a compiled annotation, validators belong to the model or route around it. But one may choose a class.
    has_classes = any(isinstance(described, ClassType) for _part, described in parts)
    adapter = adapter_of(annotation if has_classes else _without_validators(annotation)) or adapter_of(annotation)
    if adapter is None:
        return None
    kinds = [*adapter.classes, *(get_origin(part) or part for part, _described in parts)]
    needs_compiler = any(one in registered or version_of(one) > 1 for one in kinds if isinstance(one, type))
    return None if needs_compiler else adapter


def _without_validators(annotation: object) -> object:
    if get_origin(annotation) is not Annotated:
        return annotation
    hint, *marks = get_args(annotation)
    kept = [one for one in marks if not is_validator(one)]
    return Annotated[(hint, *kept)] if kept else hint


def _needs_init_var(hint: object) -> bool:
    """Return whether a dataclass requires an argument that it does not keep, so that no object can come back."""
    found = loose_struct_type(hint)
    if found is None or hasattr(found.kind, "__get_pydantic_core_schema__"):
        return False
    return any(found.kind.__dataclass_fields__[name].default is MISSING for name in init_vars(found.kind))


def holds_more(annotation: object, owner: StructType) -> bool:
    """Return whether pydantic keeps more than the declared fields of a class in the annotation of a field."""
    for hint, _marks in _outer_parts(annotation):
        has_own_schema = is_dataclass(hint) and hasattr(hint, "__get_pydantic_core_schema__")
        if has_own_schema or (owner.takes_extra and _is_typed_dict(hint)):
            return True
    return False


def has_alike_containers(annotation: object) -> bool:
    """Return whether it has a union such as ``list[File] | list[Text]``, whose objects the compiler may confuse."""
    for hint, _marks in _outer_parts(annotation):
        members = [unwrap(one) for one in get_args(hint)] if get_origin(hint) in (Union, UnionType) else []
        for origins in (LISTS, MAPS):
            alike = [one for one in members if get_origin(one) in origins]
            if len(alike) > 1 and any(map(_has_class, alike)):
                return True
    return False


def _has_class(annotation: object) -> bool:
    return any(isinstance(loose_struct_type(hint), ClassType) for hint, _marks in _outer_parts(annotation))


def is_import_string(hint: object, marks: list[object]) -> bool:
    """Return whether pydantic imports the module that a value names."""
    kinds = (hint, *map(type, marks))
    return any(getattr(one, "__name__", "") == "ImportString" and is_from(one, "pydantic") for one in kinds)


def has_outer_datetimes(annotation: object) -> bool:
    """Return whether a value may have datetimes outside of objects, whose zones the class around it has to note."""
    return any(hint is datetime for hint, _marks in _outer_parts(annotation, enters_plain=True))


def _is_typed_dict(hint: object) -> bool:
    return hasattr(hint, "__required_keys__")


def _outer_parts(annotation: object, *, enters_plain: bool = False) -> Iterator[tuple[Any, list[object]]]:
    """Yield the types in an annotation with their marks; with ``enters_plain`` also in TypedDicts and NamedTuples."""
    left = [annotation]
    seen = Seen()
    while left:
        hint, marks = split(left.pop())
        yield hint, marks
        if not seen.add(hint):
            continue
        left += get_args(hint)
        described = loose_struct_type(hint) if enters_plain else None
        if described is not None and not isinstance(described, ClassType):
            left += (field.hint for field in described.fields)
