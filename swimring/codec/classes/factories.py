"""Refuses to store a ``defaultdict`` that would come back with another default.

A factory is not stored. The reader takes one from the annotation, the default of the field, or a constructor::

    lowest: defaultdict[str, float]
    state.lowest = defaultdict(lambda: inf)       after a load the factory is `float`, and each lowest offer is 0

Only a real load shows the factory. So when a place has a factory for the first time, the whole value is loaded once.
A constructor may draw ids, so production skips that load if the annotation or the default gives the same factory.
The constructor of the field's class may still replace it, which shows in the run that each write makes anyway.
Factories are compared by what they make. One that may have an effect is not called, and passes.
"""

import builtins
import dis
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import is_dataclass, replace
from datetime import timedelta
from decimal import Decimal
from functools import lru_cache, partial
from types import CodeType, FunctionType, NoneType
from typing import Any, Final, get_origin

from swimring._internal.trial_runs import are_trial_runs_allowed
from swimring.codec.values.containers import MAPS, with_new_containers
from swimring.codec.values.drafts import with_checks_in_place, without_read_backs
from swimring.codec.values.hints import union_members
from swimring.codec.values.validator import Convert, ShapeError, Validator, Violation, differs

from .struct_types import DataclassType, StructType, dataclass_type

_SCALARS: Final = (NoneType, bool, int, float, str, bytes, Decimal, timedelta)
_CLASSES: Final = (*_SCALARS, list, tuple, set, frozenset, dict, deque, defaultdict, Counter, OrderedDict)
_MODULES: Final = ("math", "sys", "collections", "decimal", "datetime")
_ATTRIBUTES: Final = frozenset({"inf", "nan", "maxsize", *(kind.__name__ for kind in _CLASSES)})
_EFFECTS: Final = ("STORE_", "DELETE_", "IMPORT_")
_DEEPEST: Final = 4
"""The levels of factories that are followed. One may name itself, as ``tree = lambda: defaultdict(tree)`` does."""
_MOST_PASSED: Final = 64
"""A closure may make another value for each object."""


class _Place:
    """An annotation whose values may be defaultdicts."""

    def __init__(self, where: str) -> None:
        self.where = where
        self.passed: set[object] = set()
        """The marks of the factories that have come back alike."""

    def note(self, mark: object) -> None:
        if len(self.passed) >= _MOST_PASSED:
            self.passed.clear()
        self.passed.add(mark)


_met: Final[ContextVar[dict[_Place, dict[object, Any]] | None]] = ContextVar("met_factories", default=None)
"""While a value is compared: the factories of each place, by their marks."""


class FactoryCheck:
    """The places of one compiled annotation."""

    def __init__(self) -> None:
        """Begin without places."""
        self._has_places = False
        self._has_met_new = False

    def watching(self, part: Validator, where: str, load: Convert | None = None) -> Validator:
        """Return the validator of a place. ``load`` reads its maps, if ``part`` alone does not."""
        self._has_places = True
        place = _Place(where)
        passed = place.passed
        write = part.dump

        def dump(value: object) -> object:
            if isinstance(value, defaultdict) and (mark := _mark_of(value.default_factory)) is not None:
                if (met := _met.get()) is not None:
                    met.setdefault(place, {})[mark] = value.default_factory
                elif mark not in passed:
                    meet(mark, value.default_factory)
            return write(value)

        def meet(mark: object, factory: object) -> None:
            if are_trial_runs_allowed() or not _gives(load or part.load, factory):
                self._has_met_new = True
            else:
                place.note(mark)

        return replace(part, dump=dump)

    def around(self, whole: Validator) -> Validator:
        """Return the validator of the whole annotation, which refuses a value if one of its factories would change."""

        def dump(value: object) -> object:
            wire = whole.dump(value)
            if self._has_met_new:
                self._has_met_new = False
                _compare(whole, value)
            return wire

        return replace(whole, dump=dump) if self._has_places else whole


def _compare(whole: Validator, value: object) -> None:
    written: dict[_Place, dict[object, Any]] = {}
    loaded: dict[_Place, dict[object, Any]] = {}
    token = _met.set(written)
    try:
        wire = with_checks_in_place(whole.dump, value)
        _met.set(loaded)
        without_read_backs(whole.dump, whole.load(with_new_containers(wire)))
    except Exception:  # noqa: BLE001 - the checks of the write itself report it
        return
    finally:
        _met.reset(token)
    for place, factories in written.items():
        others = [*loaded.get(place, {}).values()]  # none in a plain dict, which fails loudly at a missing key
        for mark, factory in factories.items():
            if others and all(_make_other_values(factory, other) for other in others):
                raise _refusal(place.where)
            place.note(mark)


def refuse_replaced(written: object, rebuilt: object, where: str) -> None:
    """Refuse the map of a field if the one that its constructor has made of it has another default."""
    if isinstance(written, defaultdict) and isinstance(rebuilt, defaultdict):
        factory, other = written.default_factory, rebuilt.default_factory
        if factory is not other and _make_other_values(factory, other):
            raise _refusal(where)


def _refusal(where: str) -> Violation:
    allowed = "the one that a reader finds: give it in the default of the field, as by "
    allowed += "field(default_factory=lambda: defaultdict(...)), or in an `initial` without parameters"
    return Violation(f"a defaultdict in {where} that would come back with another factory", allowed)


def fields_with_factories(found: StructType) -> list[str]:
    """Return the fields to which their annotation or their default may give a factory."""
    names = []
    for field in found.fields:
        kinds = (defaultdict,) if field.factory in (None, dict) else MAPS
        if any((get_origin(member) or member) in kinds for member in union_members(field.hint)):
            names.append(field.name)
    return names


def _gives(load: Convert, factory: object) -> bool:
    """Return whether ``load`` makes a defaultdict whose factory is as good as ``factory``."""
    with suppress(ShapeError):
        return isinstance(empty := load({}), defaultdict) and not _make_other_values(factory, empty.default_factory)
    return False


def _mark_of(factory: Any) -> object:
    """Return what identifies the value of a factory; None if it cannot be called safely."""
    if factory in _CLASSES:
        return factory
    with suppress(Exception):  # it fails loudly at a missing key, too
        if _is_pure(factory):
            made = factory()
            shown = repr(made) if made else ""  # an empty defaultdict shows the address of its factory
            return type(made), shown, _bound_of(made)
    return None


def _make_other_values(factory: Any, other: Any) -> bool:
    for _level in range(_DEEPEST):
        if _mark_of(factory) is None or _mark_of(other) is None:
            return False
        made, loaded = factory(), other()
        if differs(made, loaded) and repr(made) != repr(loaded):  # NaN differs from itself
            return True
        if _bound_of(made) != _bound_of(loaded):
            return True
        factory = getattr(made, "default_factory", None)
        other = getattr(loaded, "default_factory", None)
    return False


def _bound_of(made: object) -> int | None:
    """Return the ``maxlen`` of a deque, which ``==`` ignores."""
    return made.maxlen if isinstance(made, deque) else None


def _is_pure(part: Any, outer: tuple[object, ...] = ()) -> bool:
    """Return whether using ``part`` has no effect. The ``outer`` ones lead to it."""
    if type(part) in _SCALARS or part in _CLASSES or part in map(sys.modules.get, _MODULES) or part in outer:
        return True
    used = _used_by(part)
    return used is not None and all(_is_pure(each, (*outer, part)) for each in used)


def _used_by(factory: Any) -> list[object] | None:
    """Return all that a call of ``factory`` uses; None if that is not known."""
    if isinstance(factory, partial):
        return [factory.func, *factory.args, *factory.keywords.values()]
    if isinstance(factory, FunctionType):
        if (names := _globals_in(factory.__code__)) is None:
            return None
        named = [factory.__globals__.get(name, vars(builtins).get(name, ...)) for name in names]
        defaults = [*(factory.__defaults__ or ()), *(factory.__kwdefaults__ or {}).values()]
        return [*named, *defaults, *(cell.cell_contents for cell in factory.__closure__ or ())]
    found = _describe(factory) if isinstance(factory, type) else None
    if type(found) is not DataclassType or found.has_checks or found.has_only_setter or found.descriptors:
        return None
    if found.kind.__new__ is not object.__new__ or found.kind.__eq__ is object.__eq__:
        return None
    return [field.factory for field in found.fields]


@lru_cache(maxsize=1024)
def _describe(kind: type) -> StructType | None:
    """Describe a dataclass that is not pydantic's."""
    return (
        dataclass_type(kind, kind.__name__)
        if is_dataclass(kind) and "__pydantic_validator__" not in vars(kind)
        else None
    )


@lru_cache(maxsize=1024)
def _globals_in(code: CodeType) -> list[str] | None:
    """Return the global names that ``code`` reads; None if it assigns more than its variables, or calls a method."""
    names = []
    for step in dis.get_instructions(code):
        if step.opname == "LOAD_GLOBAL":
            names.append(step.argval)
        elif isinstance(step.argval, CodeType):
            if (inner := _globals_in(step.argval)) is None:
                return None
            names += inner
        elif step.opname == "LOAD_ATTR" and step.argval not in _ATTRIBUTES:
            return None
        elif step.opname.startswith(_EFFECTS) and "FAST" not in step.opname:
            return None
    return names
