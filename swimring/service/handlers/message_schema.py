"""Checks the messages for a handler against a JSON Schema that the user has written: ``@service.on(..., schema=...)``.

The annotations of a handler already check the types of its arguments. A schema adds rules that they cannot express, or
reuses one that exists. The library jsonschema does the checking. This file makes a wrong schema fail when the handler
is declared, and not at its first call, and refuses references to other documents, which would be fetched from the
network.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

lazy from referencing import Registry  # comes with jsonschema
lazy from referencing.exceptions import Unresolvable
lazy from referencing.jsonschema import specification_with

from swimring.codec import JsonSchema, ShapeError, json_form, show
from swimring.codec.values.validator import quoting
from swimring.errors import ConfigError, MissingExtra

_SHOWN: Final = 120
_REFERENCES: Final = ("$ref", "$dynamicRef")


class MessageSchema:
    """A JSON Schema for whole messages in their JSON form: see `json_form`.

    Values are not coerced, and references stay inside the schema. Regular expressions in it run on untrusted input.
    """

    def __init__(self, schema: Mapping[str, Any], *, setting: str) -> None:
        """Compile ``schema``, called ``setting`` in errors. Its dialect is 2020-12 unless ``$schema`` names another.

        Raises:
            MissingExtra: jsonschema is not installed.
            ConfigError: this is no JSON Schema, or a reference in it has no target inside it.
        """
        try:
            import jsonschema  # noqa: PLC0415 - an optional dependency
        except ImportError as error:
            raise MissingExtra("schema", "jsonschema") from error
        self.source: Final[JsonSchema] = dict(schema)
        for target in _references(schema):
            if not (isinstance(target, str) and target.startswith("#")):
                raise ConfigError(setting, f"a reference to {target}", "references stay inside the schema: #/...")
        kind = jsonschema.validators.validator_for(self.source, default=jsonschema.Draft202012Validator)
        try:
            kind.check_schema(self.source)
        except jsonschema.SchemaError as error:
            raise ConfigError(setting, error.message[:_SHOWN], f"a JSON Schema, at {error.json_path}") from error
        self._check_references(str(kind.META_SCHEMA["$schema"]), setting)
        self._errors = kind(self.source).iter_errors

    def _check_references(self, dialect: str, setting: str) -> None:

        root = specification_with(dialect).create_resource(self.source)
        left = [(root, Registry().resolver_with_root(root))]
        while left:
            part, resolver = left.pop()
            targets = (part.contents.get(name) for name in _REFERENCES) if isinstance(part.contents, dict) else ()
            for target in targets:
                try:
                    if target is not None:
                        resolver.lookup(target)
                except Unresolvable as error:
                    raise ConfigError(
                        setting, f"a reference to {target}, which leads nowhere", "references that lead to a schema"
                    ) from error
            left += [(inner, resolver.in_subresource(inner)) for inner in part.subresources()]

    def check(self, message: Mapping[str, Any]) -> None:
        """Validate ``message``.

        Raises:
            ShapeError: it does not satisfy the schema; the error names the first wrong value.
        """
        error = next(self._errors(json_form(dict(message))), None)
        if error is not None:
            rule = f"{error.validator} {error.validator_value}"[:_SHOWN]
            misfit = ShapeError(show(error.instance), f"what the schema says: {rule}", tuple(error.absolute_path))
            raise quoting(error.instance, misfit)


def _references(schema: object) -> Iterator[object]:
    if isinstance(schema, dict):
        for name, part in schema.items():
            if name in _REFERENCES and not isinstance(part, dict):
                yield part
            yield from _references(part)
    elif isinstance(schema, (list, tuple)):
        for part in schema:
            yield from _references(part)
