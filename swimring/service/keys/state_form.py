"""The bytes of a state."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cached_property, partial
from typing import Final, Generic, TypeVar, get_origin

from swimring.codec import (
    RESULT,
    STORED,
    BrokenRules,
    ShapeError,
    UnknownFields,
    Validator,
    broken_rules,
    compile_validator,
    field_names,
    like_default,
    tolerating,
)
from swimring.errors import ConfigError, LocalProtocolError, RemoteProtocolError
from swimring.mux import decode, encode

S = TypeVar("S")


class StateForm(Generic[S]):
    """Serialisation of one type of state.

    A newer version of the program may have stored more fields than the type has. They are ignored, but stored again:
    those of the state itself even if the program assigns another object, those of objects inside as described in
    `swimring.codec.values.unknown_fields`.
    """

    def __init__(
        self,
        kind: type[S],
        *,
        setting: str,
        initial: Callable[[], object] | None = None,
        in_memory: bool = False,
        may_be_missing: bool = False,
    ) -> None:
        """Compile the annotation ``kind``. A state that is a map is restored as the sort of map that ``initial`` makes.

        A state that is only ``in_memory`` may never be loaded: see `Form.may_stay_unread`. If it ``may_be_missing``,
        None stands for a key without a state.

        Raises:
            ConfigError: a part of it is not supported.
        """
        validator = compile_validator(kind, setting=setting, form=replace(STORED, may_stay_unread=in_memory))
        origin = get_origin(kind) or kind
        if initial is not None and isinstance(origin, type) and issubclass(origin, Mapping):
            validator = like_default(validator, kind, partial(_make_sample, initial))
        self.missing: Final = encode(None) if may_be_missing else None
        """What `dump` returns for a key without a state, which is never stored; None if each key has a state."""
        self._validator: Final = _or_missing(validator, setting) if may_be_missing else validator
        self._fields: Final = field_names(kind)
        self._kind: Final = kind
        self._setting: Final = setting

    def dump(self, state: S, unknown: UnknownFields = ()) -> bytes:
        """Return ``state`` as bytes, with the ``unknown`` fields that `restore` returned.

        Raises:
            LocalProtocolError: the state does not fit its type, or its type would refuse it when it is read.
        """
        try:
            if isinstance(unknown, BrokenRules):
                with tolerating(unknown.marks.issuperset):
                    value = self._validator.dump(state)
                    unknown = unknown.fields
            else:
                value = self._validator.dump(state)
        except ShapeError as error:
            raise LocalProtocolError(f"{self._setting}: {error}") from error
        return encode(self._fields.add_unknown(value, unknown) if unknown and value is not None else value)

    def snapshot(self, state: S) -> bytes:
        """Return bytes that show a change of ``state``. As for a result, no constraint runs. Raises `ShapeError`."""
        return encode(None if state is None else self._dump_unchecked(state))

    @cached_property
    def _dump_unchecked(self) -> Callable[[S], object]:
        return compile_validator(self._kind, setting=self._setting, form=RESULT).dump

    def restore(self, raw: bytes) -> tuple[S, UnknownFields]:
        """Return the state that `dump` encoded, and the fields that its type does not have.

        A state opens even if it breaks constraints of its type. The second result has those, too, for `dump`.

        Raises:
            LocalProtocolError: the bytes do not fit the type. An incompatible version of the program wrote them.
        """
        state, value = self._read(raw)
        unknown = () if value is None else self._fields.find_unknown(value)
        marks = broken_rules(self._validator, state) if self._validator.has_checks else None
        return state, BrokenRules(marks, unknown) if marks else unknown

    def load(self, raw: bytes) -> S:
        """Return the state that `dump` encoded, for a reader that does not store it again.

        Unlike `restore`, it does not look for broken constraints, which costs as much as a `dump`.

        Raises:
            LocalProtocolError: the bytes do not fit the type. An incompatible version of the program wrote them.
        """
        return self._read(raw)[0]

    def _read(self, raw: bytes) -> tuple[S, object]:
        try:
            value = decode(raw)
            return self._validator.load(value), value
        except (ShapeError, RemoteProtocolError) as error:
            raise LocalProtocolError(f"{self._setting}: the stored state does not fit: {error}") from error


def _or_missing(plain: Validator, setting: str) -> Validator:
    """Return ``plain`` with None for a missing state, which no upgrade sees.

    Raises:
        ConfigError: None is a value of the type itself.
    """
    if type(None) in plain.kinds or (plain.transparent and object in plain.kinds):
        raise ConfigError(setting, plain.allowed, "with auto_create=False, a type that does not allow None")

    def dump(state: object) -> object:
        wire = None if state is None else plain.dump(state)
        if wire is None and state is not None:  # a registered type can write anything
            raise ShapeError("a state that is written as None", "any other, since None is a missing state")
        return wire

    return replace(plain, dump=dump, load=lambda wire: None if wire is None else plain.load(wire))


def _make_sample(initial: Callable[[], object]) -> object:
    made = initial()
    if inspect.iscoroutine(made):
        made.close()  # it may ask a database, and shows nothing without that
    return made
