"""Replace names of Trio and of the standard library for one simulation.

A replacement can outlive its run. A class may have stored it, or pytest's ``monkeypatch`` puts it back:

    the run replaces time.time -> monkeypatch saves that -> the run restores the original -> monkeypatch undoes that

So each replacement of a public function acts as the original once its run has ended, and the next run removes it.
"""

import contextlib
import functools
from collections.abc import Callable
from typing import Any, Final
from weakref import WeakKeyDictionary

_INHERITED: Final = sentinel("_INHERITED")
_ended: Final = WeakKeyDictionary[object, tuple[object, str, object]]()
"""The replacements of earlier runs, each with the owner, the name and the original of its attribute."""


def replace(undo: contextlib.ExitStack, owner: object, name: str, *, new: object) -> None:
    """Set an attribute of a module or class until ``undo`` is closed."""
    original = vars(owner).get(name, _INHERITED)

    def end() -> None:
        _restore(owner, name, original)
        with contextlib.suppress(TypeError):  # a value without weak references, such as a flag of Trio
            _ended[new] = owner, name, original

    undo.callback(end)
    setattr(owner, name, new)


def remove_leftovers() -> None:
    """Restore each attribute to which the replacement of an earlier run has returned."""
    for replacement, (owner, name, original) in list(_ended.items()):
        if vars(owner).get(name) is replacement:
            _restore(owner, name, original)


def _restore(owner: object, name: str, original: object) -> None:
    if original is _INHERITED:
        delattr(owner, name)
    else:
        setattr(owner, name, original)


class StaticFunction(staticmethod):  # type: ignore[type-arg]
    """A static method with weak references. Unlike a `LikeBuiltin`, a pydantic model accepts it as a function."""

    def __reduce__(self) -> str:
        return self.__name__  # so `copy` treats it as a function


class LikeBuiltin(functools.partial[Any]):
    """Wraps a function so that a class which stores it makes no method of it, as in ``converter = time.gmtime``."""

    __name__: str

    def __init__(self, function: Callable[..., Any]) -> None:
        """Take the name of ``function``."""
        functools.update_wrapper(self, function)

    def __get__(self, _instance: object, _owner: type | None = None) -> LikeBuiltin:
        return self

    def __reduce__(self) -> str:
        return self.__name__  # so `copy` treats it as a function
