"""The fields that the codec leaves out for web clients, as pydantic does. Other programs get all of a value."""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from typing import Any, get_origin

from swimring._internal.trial_runs import are_trial_runs_allowed
from swimring.codec.values.constraints import is_field_info
from swimring.codec.values.hints import is_from, options_of, own_annotations, peel, split
from swimring.codec.values.validator import Form, Validator, Violation, distinct_names

from .delegation_choice import FirmRefusal
from .objects import has_further_fields
from .struct_types import ClassType, Field, StructType
from .structs import all_classes_in, all_parts_of, loose_struct_type, open_variables, walk


def is_excluded(annotation: object) -> bool:
    """Return whether an annotation has ``Field(exclude=True)``."""
    return any(map(_excludes, split(annotation)[1]))


def _excludes(part: Any) -> bool:
    return is_field_info(part) and bool(part.exclude)


def is_withheld(field: Field, found: StructType) -> bool:
    """Return whether web clients never get a field: it is excluded, or a private attribute of a model."""
    if field.hidden and hasattr(found.kind, "__private_attributes__"):
        return True
    return found.as_map and not found.is_root and (is_excluded(field.hint) or _excludes(field.default))


def refuse_shown(annotation: object) -> None:
    """Refuse an annotation that pydantic is to write for web clients, if it would ignore a mark that hides a part."""
    for found in all_classes_in(annotation):
        for field in found.fields:
            if is_excluded(field.hint) and not any(map(_excludes, [*peel(field.hint)[1], field.default])):
                allowed = "Annotated[..., Field(exclude=True)] at the field: pydantic writes this answer of a route"
                raise FirmRefusal(f"{found.name}.{field.name}", "exclude=True behind a type alias", allowed)
    for hint, _described in all_parts_of(annotation):
        for variable in open_variables(hint):
            with suppress(NameError):  # the bound exists only for type checkers
                if not variable.has_default() and _hides_part(variable.__bound__):
                    allowed = "a generic class with its arguments, as in Page[User]: "
                    allowed += "a route would show what that bound hides"
                    raise FirmRefusal(f"the type variable {variable.__name__}", variable.__bound__, allowed)


def _hides_part(bound: object) -> bool:
    """Return whether a bound has an exclusion or a serializer outside of models. pydantic writes it as `Any`."""
    for _hint, marks, found in walk(bound, enters=lambda _field, owner: not getattr(owner, "parses", False)):
        if any(map(_hides, marks)):
            return True
        if found is None or getattr(found, "parses", False):
            continue
        if any(serialized_names(found.kind)) or any(_hides(field.default) for field in found.fields):
            return True
    return False


def _hides(mark: Any) -> bool:
    return (
        bool(mark.exclude or getattr(mark, "exclude_if", None)) if is_field_info(mark) else hasattr(mark, "when_used")
    )


def serialized_names(kind: type) -> Iterator[str]:
    """Yield the fields for which a class has a method or an option that serializes them; ``*`` stands for all."""
    if options_of(kind, {}).get("json_encoders"):
        yield "*"
    for base in getattr(kind, "__orig_bases__", ()):  # those of a TypedDict are not in its __mro__
        if hasattr(parent := get_origin(base) or base, "__required_keys__"):
            yield from serialized_names(parent)
    # pydantic also obeys its decorators and options in a plain dataclass, but does not collect them in the class.
    for name, field in getattr(kind, "__dataclass_fields__", {}).items():
        if field.metadata.get("exclude") or field.metadata.get("exclude_if"):
            yield name
    members = [
        member for base in kind.__mro__ for member in vars(base).values()
    ]  # a look at one may build a deferred model
    decorators = [getattr(member, "decorator_info", None) for member in members if is_from(type(member), "pydantic")]
    if (methods := getattr(kind, "__pydantic_decorators__", None)) is not None:
        decorators += [
            serializer.info for serializer in (methods.field_serializers | methods.model_serializers).values()
        ]
    for decorator in decorators:
        if hasattr(decorator, "when_used"):
            yield from getattr(decorator, "fields", "*")


def hidden_fields(found: StructType) -> set[str]:
    """Return the fields that web clients do not get as they are: a part is withheld, a secret, or has a serializer."""
    return _hidden_by_class(found) | {field.name for field in found.fields if _has_hidden_part(field.hint)}


def _has_hidden_part(annotation: object) -> bool:
    for hint, marks, inner in walk(annotation):
        is_secret = hasattr(get_origin(hint) or hint, "get_secret_value")
        if is_secret or any(map(_hides, marks)) or (inner is not None and _hidden_by_class(inner)):
            return True
    return False


def _hidden_by_class(found: StructType) -> set[str]:
    serialized = set(serialized_names(found.kind))
    return {
        field.name
        for field in found.fields
        if is_withheld(field, found) or _hides(field.default) or not serialized.isdisjoint((field.name, "*"))
    }


def refusing_lost_fields(made: Validator, found: ClassType) -> Validator:
    """Return the validator of a result whose class asks pydantic to write its objects by the rules of their subclasses.

    Production sends the declared class, as for any result, since a failure there would follow a stored write. Only a
    leak is worse: a route would write that class, without the masks of the subclass.
    """

    def dump(value: object) -> object:
        kind: type = type(value)
        if kind is not found.kind and found.is_instance(value):
            name, base = distinct_names(kind, found.kind)
            if hidden := _hidden_by_subclass(kind, found):
                allowed = f"{base} itself: declare {name} instead, or return a {base} whose values you have masked"
                raise Violation(f"{name}, which hides {min(hidden)}, but would arrive as {base}", allowed)
            if are_trial_runs_allowed() and has_further_fields(kind, found.kind):
                allowed = f"{base} itself: declare {name} too, which publishes its fields to all callers and web "
                allowed += f"clients; or return a {base}"
                raise Violation(f"{name}, which would arrive as {base}, although that is polymorphic", allowed)
        return made.dump(value)

    return replace(made, dump=dump)


@lru_cache(maxsize=1024)
def _hidden_by_subclass(kind: type, base: StructType) -> set[str]:
    """Return the fields of ``base`` that its subclass ``kind`` hides in a way of its own."""
    if (found := loose_struct_type(kind)) is None:
        return set()
    bodies = [each for each in kind.__mro__ if each not in base.kind.__mro__]
    declared = {name for body in bodies for name in own_annotations(body)}
    inherited = {field.name: _type_and_masks(field) for field in base.fields}
    has_encoders = bool(options_of(kind, {}).get("json_encoders"))  # these mask by the type
    changed = set()
    for field in found.fields:
        # A field that is declared again only for another default or tag needs no mask that its base lacks.
        is_new = field.name in declared and _type_and_masks(field) != inherited.get(field.name)
        if is_new and (has_encoders or _hides(field.default) or _has_hidden_part(field.hint)):
            changed.add(field.name)
    changed.update(Counter(serialized_names(kind)) - Counter(serialized_names(base.kind)))
    if (methods := getattr(kind, "__pydantic_decorators__", None)) is not None:
        for name, serializer in (methods.field_serializers | methods.model_serializers).items():
            if any(name in vars(body) for body in bodies):  # it may override one of the base
                changed.update(getattr(serializer.info, "fields", "*"))
    shown = {field.name for field in base.fields if not is_withheld(field, base)}
    return hidden_fields(found) & (shown if "*" in changed else shown & changed)


def _type_and_masks(field: Field) -> list[object]:
    hint, marks = split(field.hint)
    return [hint, *filter(_hides, [*marks, field.default])]


def without_withheld(whole: Validator, found: StructType, form: Form) -> Validator:
    """Return the validator of a class, whose `dump` leaves out the fields that ``form`` does not show."""
    withheld = {field.name for field in found.fields if form.use.masks and is_withheld(field, found)}
    closed = found if isinstance(found, ClassType) and found.kind in form.without_extra else None
    if not withheld and closed is None:
        return whole

    def dump(value: object) -> dict[str, Any]:
        wire = whole.dump(value)
        extra = () if closed is None else closed.extra_fields(value)
        return {name: item for name, item in wire.items() if name not in withheld and name not in extra}

    return replace(whole, dump=dump)


def masked(secret: Validator) -> Validator:
    """Return the validator of a SecretStr or the like, whose `dump` gives asterisks."""

    def dump(value: object) -> str:
        secret.dump(value)  # it refuses the other members of a union
        return "**********"

    return replace(secret, dump=dump)
