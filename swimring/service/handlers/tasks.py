"""Checks and names the functions that a program declares with `Service.task`, such as the consumer of a queue.

Each node that offers the service runs them in the background: see `swimring.node.services.service_tasks`.
"""

import inspect
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, TypeAlias

from swimring._internal.value_class import value_class
from swimring._internal.wrapped_functions import refuse_plain_wrapper
from swimring.errors import ConfigError

from .endpoint import NodeView
from .health_checks import takes_one_argument

TaskFunction: TypeAlias = Callable[[NodeView], Coroutine[Any, Any, object]]


@value_class
class DeclaredTask:
    """One function under `Service.task`."""

    title: str
    """Its name in the log, the metrics and the task tree: ``task consume of shop``."""
    function: TaskFunction
    """The function itself."""


def declare_task(function: TaskFunction, *, service: str) -> DeclaredTask:
    """Check ``function``, and name it.

    Raises:
        ConfigError: it is not async, or does not take the node alone.
    """
    name = _name_of(function)
    setting = f"service {service}: task {name}"
    refuse_plain_wrapper(function, setting)
    if not inspect.iscoroutinefunction(function) or not takes_one_argument(function):
        raise ConfigError(setting, repr(function), "async def NAME(node: NodeView), without a yield")
    return DeclaredTask(title=f"task {name} of {service}", function=function)


def _name_of(function: object) -> str:
    while isinstance(function, partial):  # its arguments may be secret
        function = function.func
    return getattr(function, "__name__", type(function).__name__)
