"""Tell apart two steps of one name, such as ``Bank.refund`` and ``Points.refund``.

The id of a step has only its bare name, so that its function can move or get a wrapper. That allows this failure:

    Bank.refund has run, and is stored as "refund 1"
    a deploy puts Points.refund before it, which gets the outcome of "refund 1" and never runs
    Bank.refund is "refund 2" now, and the bank pays again

So a journal also stores the *origin* of each step. Another origin is a mismatch if the workflow still refers to the
stored function, and neither of the two functions refers to the other, as a wrapper does. References are followed
without running any code of the program, other than its lazy imports. If the search misses the stored function, that
function counts as moved.
"""

import inspect
import sys
import types
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from types import CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Final

_MOST_OBJECTS: Final = 2_000
"""Objects that one search looks at, the nearest first."""
_MOST_ITEMS: Final = 100
"""Items of one list, tuple or dictionary that a search looks at."""
_LIBRARIES: Final = frozenset({*sys.stdlib_module_names, "swimring", "trio"})


def origin_of(function: Any) -> str:
    """Return MODULE:QUALIFIED_NAME. A method has the class of its object, since two classes can inherit it."""
    if isinstance(function, MethodType):
        owner = function.__self__
        kind = owner if isinstance(owner, type) else type(owner)
        return f"{kind.__module__}:{kind.__qualname__}.{function.__name__}"
    return f"{function.__module__}:{function.__qualname__}"


def is_other_step(stored: str, step: Any, *, workflow: Any) -> bool:
    """Return whether the origin ``stored`` is that of another step of ``workflow`` than the function ``step``."""
    earlier = _find(stored, workflow, always=frozenset({step.__name__}))
    if earlier is None:
        return False
    step_wraps_earlier = _find(stored, step) is not None
    if step_wraps_earlier:
        return False
    earlier_wraps_step = _find(origin_of(step), earlier) is not None
    return not earlier_wraps_step


def _find(origin: str, start: object, *, always: frozenset[str] = frozenset()) -> object | None:
    """Return the function of ``origin`` if ``start`` refers to it."""
    found = find_referenced(start, lambda each: is_function(each) and origin_of(each) == origin, always=always)
    return next(found, None)


def is_function(candidate: object) -> bool:
    """Return whether ``candidate`` is a function or method that is written in Python."""
    return type(_unbound(candidate)) is FunctionType


def _unbound(candidate: object) -> object:
    return candidate.__func__ if type(candidate) is MethodType else candidate


def find_referenced(start: object, is_wanted: Callable[[Any], bool], *, always: frozenset[str]) -> Iterator[Any]:
    """Yield the wanted objects that ``start`` refers to, and look into none of them: a breadth-first search.

    Each object is queued with the names that the code which refers to it mentions. Only attributes of those names are
    followed, and those in ``always``.
    """
    left = deque([(start, always)])
    seen: dict[object, object] = {}  # it keeps the objects alive, and so their ids unique
    while left and len(seen) < _MOST_OBJECTS:
        candidate, names = left.popleft()
        if (id(candidate), names) in seen:
            continue
        seen[id(candidate), names] = candidate
        function = _unbound(candidate)
        if is_wanted(candidate):
            yield candidate
        elif type(function) is not FunctionType:
            left.extend((part, names) for part in _parts_of(candidate, names))
        elif str(function.__module__).partition(".")[0] not in _LIBRARIES:
            names = always.union(_names_in(function.__code__))
            left.extend((value, names) for value in _variables_of(function))
            if type(candidate) is MethodType:
                left.append((candidate.__self__, names))


def _names_in(code: CodeType) -> Iterator[str]:
    """Yield the globals, attributes and imports that ``code`` names, also in its inner functions."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _variables_of(function: FunctionType) -> list[object]:
    # A name that is no global may be a module that the function imports.
    variables = [function.__globals__.get(name, sys.modules.get(name)) for name in _names_in(function.__code__)]
    variables += function.__defaults__ or ()
    variables += (function.__kwdefaults__ or {}).values()
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            variables.append(cell.cell_contents)
    return variables


def _parts_of(owner: Any, names: frozenset[str]) -> Iterator[object]:
    """Yield the items of a container, or the attributes ``names`` of a module, a class or an object."""
    kind = type(owner)
    if kind in (list, tuple):
        yield from owner[:_MOST_ITEMS]
    elif kind is dict:
        yield from islice(owner.values(), _MOST_ITEMS)
    elif kind is partial:
        yield from (owner.func, owner.args, owner.keywords)
    elif kind is types.LazyImportType:  # it stands among the globals until the first use of what it imports
        with suppress(Exception):  # it fails again where the program uses it
            yield owner.resolve()
    elif kind is ModuleType:
        for name in () if "__getattr__" in vars(owner) else sorted(names):
            with suppress(Exception):
                getattr(owner, name)  # after `lazy import a.b`, only this puts b into a
        yield from map(vars(owner).get, sorted(names))
    elif issubclass(kind, type) or kind.__module__ != "builtins":
        yield from (_attribute_of(owner, name) for name in sorted(names))


def _attribute_of(owner: Any, name: str) -> object:
    """Return an attribute without running a property. A method is bound to ``owner``, even if that is a class."""
    value = inspect.getattr_static(owner, name, None)
    if type(value) is staticmethod:
        return value.__func__
    if type(value) is classmethod:
        return MethodType(value.__func__, owner)
    if type(value) is MemberDescriptorType:  # a slot
        with suppress(AttributeError, TypeError):
            return value.__get__(owner)
    kind = owner if issubclass(type(owner), type) else type(owner)
    if type(value) is FunctionType and value is inspect.getattr_static(kind, name, None):
        return MethodType(value, owner)
    return value
