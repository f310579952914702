"""The mark for a field whose checks describe its input, and not the value that its class makes of that.

A hash that is longer than the longest password looks exactly like a wrong assignment. So only the program can say that
a check does not apply to the value in a built object.
"""

from collections.abc import Callable, Collection
from contextvars import ContextVar
from typing import Any, Final, get_args

lazy from pydantic_core import core_schema  # only pydantic calls this

from .hints import split

built_fields: Final[ContextVar[Collection[str]]] = ContextVar("built_fields", default=())
"""The marked fields for which the running constructor of a model gets values of a built object."""


class Converted:
    """Marks the checks before it as checks of input: ``Annotated[str, Field(max_length=20), hashed, Converted]``.

    They run when the program or a web client makes the object. They do not run on the value of a built object when
    that is stored, sent or read. Other fields, and the validators of the whole model, are checked as always.

    Without the mark, an object whose converted field breaks such a check is refused when it is stored or sent.

    If a validator inside a ``type`` alias converts, mark the field outside the alias: ``token: Annotated[Token,
    Converted]``. Otherwise a write can be refused, and an argument or result can be converted again.

    A conversion in ``__post_init__``, a validator or a converter applies once, with or without the mark. These cases
    have rules of their own:

    - A change in place of an object inside a field is refused if it would apply at each load. Assign new objects.
      To notice such a change, swimring sometimes runs the constructor twice more. So generate an id only if the object
      has none yet: ``self.id = self.id or next(ids)``.
    - In JSON from a web client, a field with ``init=False`` is ignored, and a private attribute cannot be set.
    - A value that an earlier version of the class has stored is converted only if converting twice gives the same
      result as converting once, as with ``lower()``. Otherwise it stays as it is, and the node logs ``field.kept``.
    - In a dataclass that is the argument of a call or of a web route, a conversion can apply twice. That happens if
      converting a second time changes the value, but converting a third time would not. For example, if
      ``__post_init__`` calls ``removeprefix("a")``, the input ``"aab"`` reaches the handler as ``"b"``, and not as
      ``"ab"``. Use a pydantic model for such a field.

    An argument is refused if its setter would convert it again. For stored values and results, its kind decides:

    - With ``__new__`` in a subclass of a NamedTuple, they keep their items as they were written, if each load would
      otherwise convert them again.
    - With ``__setattr__``, they come back unchanged.
    - With a descriptor, such as a property, they are refused if each load would change the field: a stored value where
      it is written, and a result by its caller, with ``InvalidResult``. A
      change that happens only once is accepted: a list that was changed in place comes back sorted if its descriptor
      sorts.

    Each write of a class with a setter builds one more object, which listeners such as SQLAlchemy's see.
    """

    @staticmethod
    def __get_pydantic_core_schema__(source: Any, handler: Any) -> Any:
        """Return the schema that skips what precedes the mark for `built_fields`."""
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
