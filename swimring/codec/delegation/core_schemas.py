"""Walks and copies pydantic's *core schemas*: nested dicts, each with a ``"type"`` such as ``"list"``."""

from collections.abc import Callable, Iterator
from typing import Any, Final

from pydantic_core import SchemaValidator

from swimring._internal.fallbacks import note_fallback

NO_SCHEMAS: Final = frozenset({"default", "metadata", "expected", "members"})
"""The entries of a core schema that hold values of the program."""
MAPS: Final = frozenset({"dict", "frozendict", "ordered-dict", "counter"})
GET_RAW_INPUT: Final = frozenset({"function-before", "function-wrap", "function-plain"})


def _is_schema(part: object) -> bool:
    """Return whether a part of a schema is one itself, and no map of fields or of the members of a union."""
    return type(part) is dict and type(part.get("type")) is str


def parts_of(schema: Any, *, through_unions: bool = True) -> Iterator[dict[str, Any]]:
    """Yield ``schema`` and all schemas in it, without following references."""
    left = [schema]
    while left:
        part = left.pop()
        if _is_schema(part):
            yield part
            if through_unions or part["type"] != "union":
                left += [entry for name, entry in part.items() if name not in NO_SCHEMAS and name != "serialization"]
        elif type(part) is dict:
            left += part.values()
        elif type(part) in (list, tuple):
            left += part


def altered_copy(part: Any, alter: Callable[[dict[str, Any], dict[str, Any]], dict[str, Any]]) -> Any:
    """Return a copy of a schema. ``alter`` gets each part and its copy, and returns what takes their place."""
    if type(part) in (list, tuple):
        return type(part)(altered_copy(item, alter) for item in part)
    if type(part) is not dict:
        return part
    if not _is_schema(part):
        return {name: altered_copy(entry, alter) for name, entry in part.items()}
    remaining = {name: entry for name, entry in part.items() if name not in {"ref", "serialization"}}
    inner = {name: entry if name in NO_SCHEMAS else altered_copy(entry, alter) for name, entry in remaining.items()}
    copied = alter(part, inner)
    return copied | {"ref": part["ref"]} if "ref" in part else copied


def validator_of_copy(schema: Any, config: Any = None) -> SchemaValidator:
    """Return the validator of an `altered_copy`."""
    try:
        return SchemaValidator(schema, config, _use_prebuilt=False)  # else models keep their validators
    except TypeError:  # this pydantic lacks the private argument
        note_fallback("pydantic", "wrong input inside models can take much time and memory", is_logged=True)
        return SchemaValidator(schema, config)


def by_reference(schema: Any) -> dict[str, Any]:
    """Return the parts of ``schema`` to which others may refer."""
    return {part["ref"]: part for part in parts_of(schema) if "ref" in part}


def reached(schemas: list[Any], references: dict[str, Any], *, through_unions: bool = True) -> Iterator[dict[str, Any]]:
    """Yield ``schemas`` and all schemas in them, also behind ``references``."""
    unfollowed = dict(references)
    left: list[Any] = [schemas]
    while left:
        for part in parts_of(left.pop(), through_unions=through_unions):
            yield part
            left.append(unfollowed.pop(part.get("schema_ref", ""), None))


def is_parser(part: dict[str, Any]) -> bool:
    """Return whether a schema passes raw input to code of the program, not to one of pydantic's own validators."""
    if part["type"] not in GET_RAW_INPUT:
        return bool(part.get("custom_init"))
    function = part["function"]["function"]
    module = getattr(getattr(function, "func", function), "__module__", None)
    return not str(module).startswith("pydantic.")
