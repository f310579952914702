"""Lets a union of pydantic skip the members whose tags do not match, although it has no discriminator.

A *tag* is a field with a `Literal`. pydantic reads all fields of a member even if its tag is wrong, so a document with
six kinds of nested parts costs six times more for each level. A check in front of each member ends that attempt early.

Invariant: a check refuses only input that its member would refuse. So only the errors of the union change.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from pydantic_core import core_schema

_Tags = dict[str, list[object]]
"""The allowed values of each tag, by its name in the input."""
_PASS_INPUT_ON: Final = frozenset({"model", "dataclass", "function-after", "default"})


def tags_of(choice: Any, by_reference: Mapping[str, Any]) -> _Tags:
    """Return the tags of one member of a union, except for those that the program's code could change."""
    fields = _reader_of(_without_label(choice), by_reference).get("fields", {})
    if isinstance(fields, list):  # those of a dataclass
        fields = {field["name"]: field for field in fields if field.get("init", True)}
    tags = {}
    for name, field in fields.items():
        name_in_input = field.get("validation_alias", name)
        expected = _reader_of(field["schema"], by_reference).get("expected")
        if isinstance(name_in_input, str) and expected and all(isinstance(tag, (str, int)) for tag in expected):
            tags[name_in_input] = expected
    return tags


def with_tag_check(choice: Any, tags: _Tags) -> Any:
    """Return a member of a union that first compares its ``tags``."""
    if not tags:
        return choice
    return core_schema.no_info_before_validator_function(partial(_check, tags), _without_label(choice))


def _check(tags: _Tags, value: object) -> object:
    if type(value) is dict:
        for name, expected in tags.items():
            found = value.get(name)
            if type(found) in (str, int) and found not in expected:
                raise ValueError("the tag of another member")
    return value


def _without_label(choice: Any) -> Any:
    return choice[0] if isinstance(choice, tuple) else choice


def _reader_of(part: Any, by_reference: Mapping[str, Any]) -> Any:
    """Return the innermost schema that gets the input of ``part`` unchanged; empty if its refusal may not count."""
    if part.get("custom_init") or "on_error" in part or part.get("config", {}).get("validate_by_alias") is False:
        return {}
    if part["type"] == "definition-ref":
        return _reader_of(by_reference[part["schema_ref"]], by_reference)
    if part["type"] in _PASS_INPUT_ON:
        return _reader_of(part["schema"], by_reference)
    return part
