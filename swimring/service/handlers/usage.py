"""Errors for arguments that do not fit a method, with the way to write it."""

import inspect
from collections.abc import Callable
from functools import wraps

from swimring.errors import ConfigError


def written_as[**P, R](usage: str) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Raise a `ConfigError` with ``usage`` where Python would raise a TypeError, because the arguments do not fit.

    It is for methods that declare something. An async one would look like an ordinary function to `inspect` and mocks.
    """

    def decorate(method: Callable[P, R]) -> Callable[P, R]:
        @wraps(method)
        def checked(*args: P.args, **kwargs: P.kwargs) -> R:
            try:
                return method(*args, **kwargs)
            except TypeError:
                try:
                    inspect.signature(method).bind(*args, **kwargs)
                except TypeError as misfit:
                    raise ConfigError(method.__name__, str(misfit), f"write {usage}") from None
                raise  # by the method itself

        return checked

    return decorate
