"""Keeps a route from showing a value that a serializer masks, such as a card number.

Only pydantic runs serializers. So pydantic writes each answer that has one, and a route is refused if it cannot. The
same goes for the aliases and computed fields of a model beside a defaultdict, which the codec would drop.
"""

from collections import defaultdict
from typing import Any, get_origin

from pydantic import PydanticUserError, TypeAdapter

from swimring.codec import struct_type
from swimring.codec.classes.structs import walk
from swimring.codec.classes.web_answers import is_excluded, is_withheld, refuse_shown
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
    allowed = "a class without serializers, whose values the handler has masked. Only pydantic runs serializers"
    return _adapter(hint, "a serializer", allowed)


def renaming_adapter(hint: Any) -> TypeAdapter[Any] | None:
    """Do as `masking_adapter` if an answer would lose aliases or computed fields because of a defaultdict.

    Beside a class that pydantic does not know, such as one of attrs, the codec's JSON is the only one there can be.
    """
    parts = [*walk(hint, enters=lambda field, owner: not is_withheld(field, owner))]
    if all(_has_adapter(part) for part, _marks, _found in parts if get_origin(part) is defaultdict):
        return None
    for _part, _marks, found in parts:
        if found is None or not hasattr(found.kind, "__pydantic_decorators__"):
            continue
        infos = found.kind.__pydantic_fields__.items()
        renamed = [name for name, info in infos if info.serialization_alias not in (None, name) and not info.exclude]
        for name in [*renamed, *found.kind.__pydantic_decorators__.computed_fields]:
            allowed = "types that pydantic can write, such as dict in place of defaultdict; or a class without aliases "
            allowed += "and computed fields"
            return _adapter(hint, f"the alias or computed field {found.name}.{name}", allowed)
    return None


def _has_adapter(hint: Any) -> bool:
    try:
        TypeAdapter[Any](hint)
    except PydanticUserError:
        return False
    return True


def _adapter(hint: Any, needing: str, allowed: str) -> TypeAdapter[Any]:
    refuse_shown(hint)
    try:
        adapter = TypeAdapter[Any](hint)
        adapter.json_schema(mode="serialization")  # only a test
    except PydanticUserError as error:
        reason = error.message.partition(". ")[0]  # its first sentence names the type
        found = f"{needing} beside a type that pydantic cannot write ({reason})"
        raise ConfigError(f"{hint} in the answer of a route", found, allowed) from error
    return adapter


def check_masks_of_errors(endpoint: BaseEndpoint[...]) -> None:
    """Raise as `masking_adapter` for the declared errors of a route, before the first of them has to be shown."""
    for kind in endpoint.errors.declared:
        hints = [kind] if struct_type(kind, kind.__name__) is not None else (argument_hints(kind) or {}).values()
        for hint in hints:
            if not is_excluded(hint):
                masking_adapter(hint)
