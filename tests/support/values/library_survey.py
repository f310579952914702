"""The public types of a library, and values of them that pydantic's own JSON brings back."""

import dataclasses
import importlib
import json
import random
from collections.abc import Iterator
from types import UnionType
from typing import Annotated, Union, get_origin

from pydantic import BaseModel, TypeAdapter

TEXTS = {
    "base64url": "_wAB",
    "date": "2026-01-02",
    "date-time": "2026-01-02T03:04:05Z",
    "duration": "PT5S",
    "time": "03:04:05",
    "uri": "https://example.com/a",
    "uuid": "12345678-1234-4234-8234-123456789012",
}
CHANCES = (1, 0.7, 0.5, 0.5, 0.3, 0.3, 0.1, 0, 0)
"""For each attempt at a value, the chance that an optional field is given."""
VALUES_OF_A_TYPE = 3
DEEPEST = 14


def public_types(module_name):
    """Yield the models, dataclasses, TypedDicts and unions of a module, with their names."""
    module = importlib.import_module(module_name)
    family = module_name.partition(".")[0].partition("_")[0]
    for name in dir(module):
        kind = None if name.startswith("_") else getattr(module, name, None)
        is_own_class = isinstance(kind, type) and kind.__module__.startswith(family)
        if get_origin(kind) in (Union, UnionType, Annotated) or (is_own_class and has_fields(kind)):
            yield name, kind


def has_fields(kind):
    return issubclass(kind, BaseModel) or dataclasses.is_dataclass(kind) or hasattr(kind, "__required_keys__")


class Drawing:
    """Draws JSON that probably fits a JSON Schema."""

    def __init__(self, definitions, seed, chance):
        self._definitions, self._rng, self._chance = definitions, random.Random(seed), chance

    def draw(self, schema, depth=0):
        schema = schema if isinstance(schema, dict) else {}
        if depth > DEEPEST:
            raise RecursionError
        if "$ref" in schema:
            return self.draw(self._definitions[schema["$ref"].rpartition("/")[2]], depth)
        if "const" in schema or "enum" in schema:
            return self._rng.choice(schema.get("enum") or [schema["const"]])
        if members := schema.get("anyOf") or schema.get("oneOf"):
            # `typing` caches `int | str` and `str | int` as one, so their order depends on the order of imports.
            if not any("$ref" in one for one in members):
                members = sorted(members, key=lambda one: str(one.get("type")))
            return self.draw(self._rng.choice([one for one in members if one.get("type") != "null"] or members), depth)
        if schema.get("type") == "object":
            return self._object(schema, depth)
        if schema.get("type") == "array":
            length = schema.get("minItems", int(depth < DEEPEST // 2))
            return [self.draw(one, depth + 1) for one in schema.get("prefixItems") or [schema.get("items")] * length]
        return self._scalar(schema)

    def _object(self, schema, depth):
        if "properties" not in schema:
            return {"k": self.draw(schema.get("additionalProperties"), depth + 1)}
        drawn = {}
        for name, part in schema["properties"].items():
            is_needed = name in schema.get("required", ()) or "const" in part
            if is_needed or self._rng.random() < self._chance * 0.75**depth:
                drawn[name] = self.draw(part, depth + 1)
        return drawn

    def _scalar(self, schema):
        match schema.get("type"):
            case "null":
                return None
            case "boolean":
                return self._rng.random() < 0.5
            case "integer":
                return schema.get("minimum", 1)
            case "number":
                return schema.get("minimum", 0.5)
            case "string":
                return TEXTS.get(schema.get("format"), "12")
        return self._rng.choice(["text", 7, {"a": [1, None]}])


def with_lists(value):
    """Return a value as a program has it: pydantic makes an iterator of each Iterable in a TypedDict."""
    if type(value) is dict:
        return {name: with_lists(one) for name, one in value.items()}
    return [*map(with_lists, value)] if type(value) is list or isinstance(value, Iterator) else value


def is_same(value, back):
    return value == back and isinstance(back, type(value))


def values_of(name, kind):
    try:
        adapter = TypeAdapter(kind)
        schema = adapter.json_schema()
    except Exception:  # noqa: BLE001 - pydantic does not know the type either
        return []
    by_text = {}
    for attempt, chance in enumerate(CHANCES):
        try:
            drawn = Drawing(schema.get("$defs"), f"{name}{attempt}", chance).draw(schema)
            value = with_lists(adapter.validate_json(json.dumps(drawn)))
            text = adapter.dump_json(value, by_alias=True, round_trip=True)
            if is_same(value, with_lists(adapter.validate_json(text))):
                by_text[text] = value
        except BaseException as error:
            if not isinstance(error, Exception) and type(error).__name__ != "PanicException":  # of lazy iterators
                raise
        if len(by_text) == VALUES_OF_A_TYPE:
            break
    return list(by_text.values())
