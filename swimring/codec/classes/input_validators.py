"""Runs pydantic's validators in annotations outside of models, for web input that has not passed them yet.

A contract has no code. So if a web server offers ``name: Annotated[str, AfterValidator(strip)]`` from a contract, it
cannot strip the name. The node that has the real handler compiles the annotation with `validated`.
"""

from copy import copy
from dataclasses import replace
from datetime import date, datetime
from decimal import Decimal
from enum import EnumType
from types import NoneType
from typing import Annotated, Any, Final, Union, get_args, get_origin
from uuid import UUID

from swimring.codec.values.constraints import constrained, constraints_in
from swimring.codec.values.hints import is_from, split
from swimring.codec.values.scalars import as_is
from swimring.codec.values.validator import ANYTHING, ARGUMENT, Validator, Violation, check_exit, quoting

from .struct_types import Field

_PLAIN: Final = (NoneType, bool, int, float, str, bytes, Decimal, UUID, date, datetime)
_CHANGES_OF_TEXT: Final = ("strip_whitespace", "to_lower", "to_upper")


def is_validator(part: object) -> bool:
    """Return whether pydantic may change input because of this part of an `Annotated`."""
    kind = type(part)
    return is_from(kind, "pydantic") and (kind.__name__.endswith(("Validator", "ValidateAs")) or _changes_text(part))


def _changes_text(part: object) -> bool:
    return any(getattr(part, option, None) for option in _CHANGES_OF_TEXT)


def _is_plain(hint: object) -> bool:
    if get_origin(hint) in (Union, list, set, dict):
        return all(map(_is_plain, get_args(hint)))
    return hint in _PLAIN or isinstance(hint, EnumType)


def sparing_default(part: Validator, field: Field, kind: type) -> Validator:
    """Return the validator ``part`` of a field, changed so that it skips a value which equals the default.

    pydantic does not validate defaults. But a contract's dataclass sends all fields, also those that were not given.
    """
    if field.required or any(getattr(mark, "validate_default", False) for mark in split(field.hint)[1]):
        return part
    # The `Field` of a NamedTuple lacks its default, so take that from the class.
    of_named_tuple = getattr(kind, "_field_defaults", {})
    field = field._replace(default=of_named_tuple.get(field.name, field.default))
    return replace(part, load=lambda wire: copy(wire) if field.is_default(wire) else part.load(wire))


def validated(plain: Validator, hint: object, metadata: list[object]) -> Validator:
    """Return ``plain``, whose `load` also applies the validators and bounds in ``metadata``, in pydantic's order."""
    from pydantic import AfterValidator, TypeAdapter, ValidationError  # noqa: PLC0415 - the program has imported it

    steps: list[object] = []
    for part in metadata:
        if _changes_text(part):
            steps.append(AfterValidator(TypeAdapter[Any](Annotated[str | None, part]).validate_python))
        elif is_validator(part):
            steps.append(part)
        elif bounds := constraints_in([part]):
            steps.append(AfterValidator(constrained(replace(plain, load=as_is), bounds, ARGUMENT).load))
    # pydantic validates the result of a BeforeValidator against the type. Only a plain type is passed to it, because a
    # class has been built by `plain.load` already, and would run its own code a second time.
    whole: Any = Annotated[hint if _is_plain(hint) else Any, *steps]
    adapter = TypeAdapter[Any](whole)

    def load(wire: object) -> object:
        value = plain.load(wire)
        try:
            return adapter.validate_python(value, from_attributes=True)  # as FastAPI does
        except ValidationError as error:
            found = type(wire).__name__  # without the value, which may be a password
            raise quoting(wire, Violation(found, f"{plain.allowed}: {error.errors()[0]['msg']}")) from error
        except BaseException as error:
            check_exit(error, wire, plain.allowed)
            raise

    # "Transparent" means that `load` changes nothing. A validator keeps that flag, so that a union still accepts it
    # beside its other members. Only Any loses it: a union with a transparent Any becomes Any, without the validators.
    return replace(plain, load=load, transparent=plain.transparent and plain.kinds != ANYTHING)
