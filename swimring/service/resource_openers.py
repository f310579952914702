"""What the resources of nodes and those of keys have in common: an *opener* returns the context manager of each."""

import inspect
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

from swimring._internal.value_class import value_class
from swimring.errors import ConfigError


@value_class
class ResourceReplacement:
    """Another opener for a resource: see `Resource.opened_by` and `KeyResource.opened_by`."""

    resource: Any
    """The `Resource` or `KeyResource`."""
    opener: Callable[[Any], AbstractAsyncContextManager[Any]]
    """What opens it instead."""


def check_opener(opener: object, *, of: object) -> None:
    """Raise `ConfigError` if ``opener`` is a kind of function that returns no context manager."""
    if inspect.isasyncgenfunction(opener):
        raise ConfigError(f"resource {of}", "an async generator", "write @asynccontextmanager below @...resource")
    if inspect.iscoroutinefunction(opener):
        raise ConfigError(f"resource {of}", "a coroutine function", "it returns an async context manager")
