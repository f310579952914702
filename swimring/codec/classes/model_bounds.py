"""Tests that show, without pydantic, that a model keeps its bounds, such as ``ge=0`` and ``max_length=50``.

A writer that has such tests need not build each model anew. They come from pydantic's *core schema*, because the
annotations can hide a rule: behind a ``type`` alias, in ``JsonValue``, or in the validator of an inner class.

Invariant: pydantic neither refuses nor changes an object that has the right types and passes the tests. So a model gets
tests only if each part of its schema is known here. A test refuses nothing: pydantic judges the objects that fail it.
"""

from decimal import Decimal
from typing import Any, Final, TypeAlias

from swimring.codec.values.shortcuts import Shortcut

_Schema: TypeAlias = dict[str, Any]

_COMPARISONS: Final = {
    "gt": "{item} >",
    "ge": "{item} >=",
    "lt": "{item} <",
    "le": "{item} <=",
    "min_length": "len({item}) >=",
    "max_length": "len({item}) <=",
}
_BOUNDED_TYPES: Final = {"int": int, "float": float, "decimal": Decimal, "str": str, "list": list, "dict": dict}
_PLAIN_TYPES: Final = frozenset({
    "any", "none", "bool", "int", "float", "str", "bytes", "date", "datetime", "uuid", "literal", "enum",
    "list", "dict", "set", "model-field", "default", "nullable",
})  # fmt: skip
"""pydantic takes each value of these types that the codec takes. A Decimal is not among them: it has to be finite."""
_INNER_KEYS: Final = ("schema", "items_schema", "keys_schema", "values_schema")
_PLAIN_KEYS: Final = frozenset({
    "type", "ref", "metadata", "serialization", "serialization_alias", "validation_alias", "frozen",
    "default", "default_factory", "default_factory_takes_data",
    "expected", "cls", "members", "sub_type", "microseconds_precision", *_INNER_KEYS,
})  # fmt: skip
"""The entries of a schema that state no rule beyond the type."""


def tests_of_bounds(schema: _Schema) -> dict[str, Shortcut] | None:
    """Return a test for each field of a model that has bounds; None if its schema may have any other rule.

    The first constant of a test is the exact type that it demands.
    """
    definitions = {definition["ref"]: definition for definition in schema.get("definitions", ())}
    model = schema["schema"] if definitions else schema
    if model["type"] != "model" or model["schema"]["type"] != "model-fields":
        return None
    tests = {}
    for name, field in model["schema"]["fields"].items():
        if not _has_no_rule(field, definitions):
            test = _test_of(field, definitions)
            if test is None:
                return None
            tests[name] = test
    return tests


def _has_no_rule(schema: _Schema, definitions: dict[str, _Schema]) -> bool:
    # pydantic takes an inner object as it is, and the writer of its own class checks it.
    if definitions.get(schema.get("schema_ref", ""), schema)["type"] in ("model", "dataclass"):
        return True
    is_plain = schema["type"] in _PLAIN_TYPES and _PLAIN_KEYS.issuperset(schema)
    return is_plain and all(_has_no_rule(schema[key], definitions) for key in _INNER_KEYS if key in schema)


def _test_of(schema: _Schema, definitions: dict[str, _Schema]) -> Shortcut | None:
    or_none = ""
    while schema["type"] in ("model-field", "default", "nullable") and _PLAIN_KEYS.issuperset(schema):
        if schema["type"] == "nullable":
            or_none = " or {item} is None"
        schema = schema["schema"]
    kind = _BOUNDED_TYPES.get(schema["type"])
    if kind is None or not all(_has_no_rule(schema[key], definitions) for key in _INNER_KEYS if key in schema):
        return None
    conditions = ["type({item}) is {0}"]
    if kind is Decimal:
        conditions.append("{item}.is_finite()")
    bounds = {key: bound for key, bound in schema.items() if key not in _PLAIN_KEYS}
    for number, (key, bound) in enumerate(bounds.items(), start=1):
        if key not in _COMPARISONS or type(bound) not in (int, kind):
            return None
        conditions.append(f"{_COMPARISONS[key]} {{{number}}}")
    return Shortcut(" and ".join(conditions) + or_none, constants=(kind, *bounds.values()))
