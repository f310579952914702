"""Carry errors that no call raises to pytest's summary, or to a simulation. In production, nothing listens."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Final

from swimring._internal.nested_errors import linked_errors

_listeners: Final[list[Callable[[str, BaseException | None], None]]] = []
_simulations: Final[list[list[AssertionError]]] = []


@contextlib.contextmanager
def listening(listener: Callable[[str, BaseException | None], None]) -> Iterator[None]:
    """Give ``listener`` the arguments of each `note_hidden` within the block."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)


def note_hidden(text: str, error: BaseException | None = None) -> None:
    """Add a line about the running test to the summary."""
    if _listeners:
        _listeners[-1](text, error)


@contextlib.contextmanager
def failing_for_mistakes() -> Iterator[None]:
    """Raise the first error of `fail_simulation` at the end of the block."""
    mistakes: list[AssertionError] = []
    _simulations.append(mistakes)
    try:
        yield
    finally:
        _simulations.pop()
    if mistakes:
        raise mistakes[0]


def fail_simulation(mistake: AssertionError) -> None:
    """Let the running simulation, if any, fail for a mistake of its program."""
    if _simulations and not _simulations[-1]:
        _simulations[-1].append(mistake)


def note_assertions(text: str, error: BaseException | None) -> None:
    """Add a line for each failed assertion in ``error``, its members and its causes."""
    for assertion in filter(is_assertion, linked_errors(error)):
        note_hidden(text, assertion)


def is_assertion(error: BaseException) -> bool:
    """Return whether ``error`` comes from an ``assert``, ``pytest.fail`` or ``pytest.raises``."""
    # The class of pytest claims to be built in. A node may log another class with the same names in place of either.
    kind = type(error)
    is_namesake = kind.__module__ == "builtins" and kind.__name__ in ("Failed", "AssertionError")
    return is_namesake or isinstance(error, AssertionError)
