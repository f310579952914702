"""pydantic's validators in annotations outside of models, for web input that has come through a contract.

The route of a service lets pydantic run them. The route of a contract lacks them, so the node runs them instead.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, Final

from .constraints import constrained, constraints_in
from .hints import is_from
from .scalars import as_is
from .validator import ANYTHING, ARGUMENT, Violation, check_exit

if TYPE_CHECKING:
    from .validator import Validator

_CHANGES_OF_TEXT: Final = ("strip_whitespace", "to_lower", "to_upper")


def is_validator(part: object) -> bool:
    """Return whether pydantic may change input because of this part of an `Annotated`."""
    return is_from(type(part), "pydantic") and (type(part).__name__.endswith("Validator") or _changes_text(part))


def _changes_text(part: object) -> bool:
    return any(getattr(part, option, None) for option in _CHANGES_OF_TEXT)


def validated(plain: Validator, metadata: list[object]) -> Validator:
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
    # With the real type in place of Any, pydantic would run the validators of its items and fields a second time.
    adapter = TypeAdapter[Any](Annotated[Any, *steps])

    def load(wire: object) -> object:
        value = plain.load(wire)
        try:
            return adapter.validate_python(value)
        except ValidationError as error:
            found = type(wire).__name__  # without the value, which may be a password
            raise Violation(found, f"{plain.allowed}: {error.errors()[0]['msg']}") from error
        except BaseException as error:
            check_exit(error, wire, plain.allowed)
            raise

    # A union has accepted `plain` beside its other members. But it would drop a transparent Any, with the validators.
    return replace(plain, load=load, transparent=plain.transparent and plain.kinds != ANYTHING)
