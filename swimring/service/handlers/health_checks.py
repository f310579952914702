"""Collects and checks the functions that a program declares with `Service.health_check`.

A node runs them at intervals, and while one fails it may withdraw the service, so that its calls go to other nodes.
`swimring.node.services.health_checks` does that.
"""

import inspect
import math
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final, TypeAlias

from swimring._internal.durations import Duration, to_seconds
from swimring._internal.signatures import signature_of
from swimring._internal.value_class import value_class
from swimring._internal.wrapped_functions import refuse_plain_wrapper
from swimring.errors import ConfigError

from .endpoint import NodeView

CheckFunction: TypeAlias = Callable[[NodeView], Coroutine[Any, Any, object]]
"""An async function that takes the node. It fails by raising, or by returning False."""


@value_class
class HealthCheck:
    """One check of a service."""

    name: str
    """The name of its function."""
    function: CheckFunction
    """The check itself."""
    every: float
    """Seconds from one run to the next. A run that takes longer is cancelled and has failed."""


class HealthChecks:
    """The checks of one service, in the order of their declaration."""

    def __init__(self, service: str) -> None:
        self._service: Final = service
        self._checks: dict[str, HealthCheck] = {}

    def __iter__(self) -> Iterator[HealthCheck]:
        return iter(self._checks.values())

    def __len__(self) -> int:
        return len(self._checks)

    def declare(self, function: CheckFunction, *, every: Duration) -> None:
        """Add a check.

        Raises:
            ConfigError: the function cannot be a check, its name is taken, or ``every`` is no duration.
        """
        name = getattr(function, "__name__", repr(function))
        setting = f"service {self._service}: health_check {name}"
        every = to_seconds(every, f"{setting}: every")
        if not _is_duration(every):
            raise ConfigError(f"{setting}: every", every, "seconds, above 0")
        refuse_plain_wrapper(function, setting)
        if not inspect.iscoroutinefunction(function) or not takes_one_argument(function):
            raise ConfigError(setting, repr(function), "async def NAME(node: NodeView)")
        if name in self._checks:
            raise ConfigError(
                setting, "a second check of this name", "each name once: it is shown when the check fails"
            )
        self._checks[name] = HealthCheck(name=name, function=function, every=every)


def _is_duration(value: object) -> bool:
    return isinstance(value, int | float) and value is not True and 0 < value < math.inf


def takes_one_argument(function: Callable[..., object]) -> bool:
    """Return whether ``function`` can be called with the node alone."""
    try:
        signature_of(function).bind(None)
    except TypeError:
        return False
    return True
