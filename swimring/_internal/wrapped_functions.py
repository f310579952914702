"""Recognises an async function that a decorator has hidden in a plain one, which looks like no mistake in source."""

import inspect
from contextlib import suppress

from swimring.errors import ConfigError


def refuse_plain_wrapper(function: object, setting: str) -> None:
    """Raise `ConfigError` if ``function`` is a plain function around an async one, with or without `wraps`."""
    if _is_async(function) or not inspect.isfunction(function):
        return
    inner = [inspect.unwrap(function)]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            inner.append(cell.cell_contents)
    if any(map(_is_async, inner)):
        found = f"a decorator whose wrapper {function.__code__.co_qualname} is a plain `def`"
        raise ConfigError(setting, found, "make that wrapper an `async def` that awaits or iterates the function")


def _is_async(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
