"""Keys of maps that have no text of their own, such as tuples, frozen dataclasses and None. They travel as JSON.

    {(3, "a"): 5}    is written as    {'[3, "a"]': 5}

Invariant: a key that pydantic can read without this module keeps its meaning. So JSON is only a second attempt, and it
is not tried for a key that the program parses itself, or for a map that another member of its union could read.
"""

import json
from collections.abc import Callable
from typing import Any, Final

from pydantic_core import core_schema, to_jsonable_python

from swimring.codec.values.validator import mismatch

from .core_schemas import MAPS, altered_copy, by_reference, is_parser, parts_of

LONGEST_KEY: Final = 8192
"""In characters. A frozenset in such a text has too few members for their hashes to matter."""
_WITHOUT_TEXT: Final = frozenset({"tuple", "named-tuple", "call", "frozenset", "dataclass", "model", "nullable"})


def key_as_json(wire: object) -> str:
    """Return the text for the wire value of a key, or raise a `ShapeError`."""
    try:
        text = json.dumps(wire, default=to_jsonable_python, ensure_ascii=False)
    except (TypeError, ValueError) as error:
        raise mismatch(wire, "a key that JSON can hold, so bytes only if they are UTF-8") from error
    if len(text) > LONGEST_KEY:
        raise mismatch(wire, f"a key of at most {LONGEST_KEY} characters in JSON")
    return text


def reading_json_keys(schema: Any) -> Any:
    """Return a copy of a core schema that also reads such keys; None if it has no map with them."""
    chosen = {*map(id, _maps_with_json_keys(schema))}

    def alter(original: dict[str, Any], part: dict[str, Any]) -> dict[str, Any]:
        if id(original) not in chosen:
            return part
        return part | {"keys_schema": _or_json(part["keys_schema"])}

    return altered_copy(schema, alter) if chosen else None


def serialize_keys_as_text(schema: Any, as_text: Callable[[object], object]) -> None:
    """Change a core schema, so that its serializer passes each such key through ``as_text``.

    pydantic would otherwise make a dict of a frozen object, and fail to use that as a key.
    """
    for_writing = [part.get("serialization", {}).get("schema") for part in parts_of(schema)]  # as a defaultdict has
    for part in _maps_with_json_keys([schema, for_writing]):
        serialization = core_schema.wrap_serializer_function_ser_schema(
            lambda key, serialize: as_text(serialize(key)), schema=part["keys_schema"]
        )
        part["keys_schema"] = core_schema.any_schema(serialization=serialization)


def _maps_with_json_keys(schema: Any) -> list[dict[str, Any]]:
    references = by_reference(schema)
    found = [part for part in parts_of(schema) if _has_keys_without_text(part, references)]
    if not found:
        return []
    ambiguous = set[int]()
    for union in parts_of(schema):
        maps = [choice for choice in _choices(union, references) if choice["type"] in {*MAPS, "any"}]
        if len(maps) > 1:
            ambiguous.update(map(id, maps))
    return [part for part in found if id(part) not in ambiguous]


def _or_json(key: Any) -> Any:
    as_json = core_schema.chain_schema([core_schema.str_schema(max_length=LONGEST_KEY), core_schema.json_schema(key)])
    return core_schema.union_schema([key, as_json], mode="left_to_right")


def _has_keys_without_text(part: dict[str, Any], references: dict[str, Any]) -> bool:
    if "keys_schema" not in part:
        return False
    choices = _choices(part["keys_schema"], references)
    lacks_text = any(choice["type"] in _WITHOUT_TEXT for choice in choices)
    return lacks_text and not any(map(is_parser, choices))


def _choices(schema: dict[str, Any], references: dict[str, Any]) -> list[dict[str, Any]]:
    """Return ``schema``, and the schemas to which it passes its whole input."""
    found = [schema]
    for part in found:  # it grows meanwhile
        inner = []
        match part["type"]:
            case "definition-ref":
                inner = [references[part["schema_ref"]]]
            case "nullable" | "function-after":
                inner = [part["schema"]]
            case "union":  # a choice may be a pair of a schema and its label
                inner = [choice[0] if isinstance(choice, tuple) else choice for choice in part["choices"]]
        seen = set(map(id, found))
        found += [choice for choice in inner if id(choice) not in seen]
    return found
