"""Keeps a route from showing a value that a serializer masks, such as a card number.

Only pydantic runs serializers. So pydantic writes each answer that has one, and a route is refused if it cannot.
"""

from typing import Any

from pydantic import PydanticUserError, TypeAdapter

from swimring.codec import struct_type
from swimring.codec.classes.web_answers import is_excluded, refuse_shown
from swimring.codec.schemas.contract_marks import has_any_serializer
from swimring.errors import ConfigError
from swimring.service import BaseEndpoint, argument_hints


def masking_adapter(hint: Any) -> TypeAdapter[Any] | None:
    """Return the adapter that writes ``hint`` for web clients; None if they get no part that has a serializer.

    Raises:
        ConfigError: pydantic cannot write it, or would ignore a mark that hides a part.
    """
    if not has_any_serializer(hint):
        return None
    refuse_shown(hint)
    try:
        adapter = TypeAdapter[Any](hint)
        adapter.json_schema(mode="serialization")  # only a test
    except PydanticUserError as error:
        reason = error.message.partition(". ")[0]  # its first sentence names the type
        found = f"a serializer beside a type that pydantic cannot write ({reason})"
        allowed = "a class without serializers, whose values the handler has masked. Only pydantic runs serializers"
        raise ConfigError(f"{hint} in the answer of a route", found, allowed) from error
    return adapter


def check_masks_of_errors(endpoint: BaseEndpoint[...]) -> None:
    """Raise as `masking_adapter` for the declared errors of a route, before the first of them has to be shown."""
    for kind in endpoint.errors.declared:
        hints = [kind] if struct_type(kind, kind.__name__) is not None else (argument_hints(kind) or {}).values()
        for hint in hints:
            if not is_excluded(hint):
                masking_adapter(hint)
