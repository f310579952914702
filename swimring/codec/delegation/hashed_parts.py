"""Refuses input of which pydantic would make a large set or map whose hashes collide: see `collisions`.

pydantic builds such a table in one step. So before it does, each large array of the input is read as the members of
each set in the schema, and each large map as the keys of each dict. Those that do not fit are left out of the test.
"""

from collections.abc import Callable
from functools import cached_property, partial
from typing import Any, Final

from pydantic_core import SchemaValidator, core_schema

from swimring.codec.values.collisions import MAX_SET_MEMBERS, Table, collide

from .bounded_validation import BoundedValidation
from .core_schemas import MAPS, by_reference, is_parser, parts_of, reached

_HASHED_SAFELY: Final = frozenset({"str", "bytes", "literal", "enum"})
"""The schema types whose hashes a sender cannot make collide: text has a secret seed, and choices are few."""
_CONTAINERS: Final = (list, tuple, set, frozenset, dict)


class HashedParts:
    """The sets and maps of one core schema in which a sender can make hashes collide."""

    def __init__(self, schema: Any) -> None:
        """Find them."""
        self._schema = schema
        self._tables = [*filter(None, map(_table_of, parts_of(schema)))]

    def may_collide(self, wire: object) -> bool:
        """Return whether ``wire`` has to be refused."""
        large = _large_parts(wire) if self._tables else []
        if large and self._is_behind_parser:
            return True
        for part in reversed(large):  # the inner ones first, since reading a member builds the frozensets in it
            kind = Table.DICT if isinstance(part, dict) else Table.SET
            for table, read in self._readers:
                if table is kind and collide(read([*part]), table):
                    return True
        return False

    @cached_property
    def _is_behind_parser(self) -> bool:
        """Whether code of the program makes the input of a table, so that the wire value does not show its hashes."""
        parsers = [*filter(is_parser, parts_of(self._schema))]
        return any(map(_table_of, reached(parsers, by_reference(self._schema))))

    @cached_property
    def _readers(self) -> list[tuple[Table, Callable[[list[object]], Any]]]:
        distinct = {repr(pair): pair for pair in self._tables}.values()
        return [(table, self._reader(member)) for table, member in distinct]

    def _reader(self, member: Any) -> Callable[[list[object]], Any]:
        hashable = core_schema.no_info_after_validator_function(_require_hash, member)
        members = core_schema.list_schema(core_schema.with_default_schema(hashable, on_error="omit"))
        schema = core_schema.definitions_schema(members, self._schema.get("definitions", []))
        validate = partial(SchemaValidator(schema).validate_python, strict=False, by_name=True)
        bounded = BoundedValidation(schema)
        return lambda items: bounded.validate(items, partial(validate, items), strict=False, by_name=True)


def _require_hash(member: object) -> object:
    try:
        hash(member)
    except TypeError as error:
        raise ValueError("no hash") from error
    return member


def _table_of(part: dict[str, Any]) -> tuple[Table, Any] | None:
    """Return the kind of a set or map whose hashes can collide, and the schema of its members or keys."""
    if part["type"] in {"set", "frozenset"}:
        member = part.get("items_schema", {"type": "any"})
        return None if member["type"] in _HASHED_SAFELY else (Table.SET, member)
    if part["type"] in MAPS:
        key = part.get("keys_schema", {"type": "any"})  # keys of any type stay the text that they are on the wire
        return None if key["type"] in {*_HASHED_SAFELY, "any"} else (Table.DICT, key)
    return None


def _large_parts(wire: object) -> list[Any]:
    """Return the containers in ``wire`` with more than `MAX_SET_MEMBERS`, the outer ones first."""
    found: list[Any] = [wire] if isinstance(wire, _CONTAINERS) else []
    for part in found:  # it grows meanwhile
        items = part.values() if isinstance(part, dict) else part
        found += [item for item in items if isinstance(item, _CONTAINERS)]
    return [part for part in found if len(part) > MAX_SET_MEMBERS]
