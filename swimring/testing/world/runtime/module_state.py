"""Keep what modules store from differing between the first run in a process and later ones.

A random number generator at the top of a module (``rng = random.Random()``) has a seed from the operating system, and
goes on where the last run has left it. So each run seeds such generators, and restores them afterwards.

A module that is first imported during a run would keep that run's `trio.sleep`, and draw from that run's `random`. So
an import sees the process as it is outside of simulations.
"""

import contextlib
import gc
import importlib
import operator
import random
import sys
import threading
import types
from collections.abc import Callable, Iterator
from typing import Any, Final
from weakref import WeakKeyDictionary

import trio

from .call_sites import Origin, origin_of

_DEPTH: Final = {Origin.USER: 5, Origin.LIBRARY: 1}
"""How many references from a module the search follows: in the user's code also into objects, classes and closures."""
_MOST_OBJECTS: Final = 100_000
_REPLACED: Final = tuple(
    (owner, name, getattr(owner, name))
    for owner, names in ((trio, "sleep sleep_until current_time"), (trio.to_thread, "current_default_thread_limiter"))
    for name in names.split()
)
"""Public names whose replacements belong to one run."""

_found: Final[WeakKeyDictionary[types.ModuleType, list[random.Random]]] = WeakKeyDictionary()


class ModuleFilter:
    """Selects from `sys.modules`, and keeps the result until that changes.

    A process has thousands of modules. To look into each of them would cost more than a short simulation.
    """

    def __init__(self, is_selected: Callable[[object], bool]) -> None:
        self._is_selected = is_selected
        self._modules: dict[str, types.ModuleType] = {}
        self._selected: dict[str, types.ModuleType] = {}

    def select(self) -> dict[str, types.ModuleType]:
        """Return the selected modules by name, in the order of `sys.modules`."""
        modules = sys.modules.copy()
        has_same_names = list(modules) == list(self._modules)
        if not (has_same_names and all(map(operator.is_, modules.values(), self._modules.values()))):
            self._selected = {name: module for name, module in modules.items() if self._is_selected(module)}
            self._modules = modules
        return self._selected


def _may_have_generators(module: object) -> bool:
    # A lazy module becomes an ordinary one when it loads, and `sys.modules` does not show that.
    return type(module) is not types.ModuleType or bool(_generators_of(module))


_WITH_GENERATORS: Final = ModuleFilter(_may_have_generators)


@contextlib.contextmanager
def repeatable_modules(seed: int) -> Iterator[None]:
    """Seed the generators that modules store, and isolate imports, within the block."""
    importer: Any = importlib._bootstrap
    load = importer._load_unlocked
    thread = threading.get_ident()
    states: dict[random.Random, Any] = {}

    def seed_generators(name: str, module: object) -> None:
        # `sys.modules` has a module before those that import from it, so a generator is named after its own module.
        for number, generator in enumerate(_generators_of(module)):
            if generator not in states:
                states[generator] = generator.getstate()
                generator.seed(f"stored {seed} {name} {number}")

    def load_isolated(spec: Any) -> Any:
        with _outside_of_the_run() if threading.get_ident() == thread else contextlib.nullcontext():
            module = load(spec)
        seed_generators(spec.name, module)
        return module

    for name, module in _WITH_GENERATORS.select().items():
        seed_generators(name, module)
    importer._load_unlocked = load_isolated
    try:
        yield
    finally:
        importer._load_unlocked = load
        for generator, state in states.items():
            generator.setstate(state)


@contextlib.contextmanager
def _outside_of_the_run() -> Iterator[None]:
    """Restore Trio's own functions within the block, and afterwards undo its draws from the module `random`."""
    with contextlib.ExitStack() as undo:
        undo.callback(random.setstate, random.getstate())
        for owner, name, original in _REPLACED:
            undo.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, original)
        yield


def _generators_of(module: object) -> list[random.Random]:
    if type(module) is not types.ModuleType:  # None forbids an import, and a lazy module would load
        return []
    if (found := _found.get(module)) is None:
        file = vars(module).get("__file__")
        depth = _DEPTH.get(origin_of(file), 0) if isinstance(file, str) else 0
        found = _found[module] = list(_search(module, depth))
    return found


def _search(module: types.ModuleType, depth: int) -> Iterator[random.Random]:
    """Yield the generators within ``depth`` references of ``module``, without entering other modules."""
    level = [value for name, value in vars(module).items() if not name.startswith("__")] if depth else []
    seen = {vars(random)["_inst"]}  # each run seeds that one already
    for left in reversed(range(depth)):
        for value in level:
            has_state = issubclass(type(value), random.Random) and not issubclass(type(value), random.SystemRandom)
            if has_state and value not in seen:
                seen.add(value)
                yield value
        level = [part for value in level for part in _parts(value, module)][:_MOST_OBJECTS] if left else []


def _parts(value: Any, module: types.ModuleType) -> list[Any]:
    """Return the objects that ``value`` refers to. Modules, and functions and classes of other modules, give none."""
    kind = type(value)
    if kind is types.FunctionType:
        is_own = value.__globals__ is vars(module)
        return [value.__defaults__, value.__kwdefaults__, *(value.__closure__ or ())] if is_own else []
    if issubclass(kind, type):
        return list(vars(value).values()) if vars(value).get("__module__") == module.__name__ else []
    return [] if issubclass(kind, types.ModuleType) else gc.get_referents(value)
