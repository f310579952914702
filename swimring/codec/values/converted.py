"""The mark for a field whose checks describe its input, and not the value that its class makes of that.

A hash that is longer than the longest password looks exactly like a wrong assignment. So only the program can say that
a check does not apply to the value in a built object.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, get_args

from .hints import split

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

built_fields: Final[ContextVar[Collection[str]]] = ContextVar("built_fields", default=())
"""The marked fields for which the running constructor of a model gets values of a built object."""


class Converted:
    """Marks the checks before it as checks of input: ``Annotated[str, Field(max_length=20), hashed, Converted]``.

    They run when the program or a web client makes the object. They do not run on the value of a built object when
    that is stored, sent or read. Other fields, and the validators of the whole model, are checked as always.
    """

    @staticmethod
    def __get_pydantic_core_schema__(source: Any, handler: Any) -> Any:
        """Return the schema that skips what precedes the mark for `built_fields`."""
        from pydantic_core import core_schema  # noqa: PLC0415 - only pydantic calls this

        declared_in = handler.field_name or "root"  # pydantic 2.11 does not pass the name to a validator

        def validate(value: object, checks: Callable[[object], object], info: Any) -> object:
            return value if (info.field_name or declared_in) in built_fields.get() else checks(value)

        return core_schema.with_info_wrap_validator_function(validate, handler(source))


def is_mark(part: object) -> bool:
    """Return whether a part of an `Annotated` is `Converted`."""
    return part is Converted or isinstance(part, Converted)


def has_mark(annotation: object) -> bool:
    """Return whether an annotation has the mark, also in a member of a union or in the items of a container."""
    hint, metadata = split(annotation)
    return any(map(is_mark, metadata)) or any(map(has_mark, get_args(hint)))
