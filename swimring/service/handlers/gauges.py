"""The *gauges* of a service: functions of the program that each return one number, such as the length of a queue.

A program declares one with `Service.gauge`. A node calls it whenever its statistics are read, for the metrics, the
dashboard or ``swimring top``. A gauge that fails must not take the other numbers with it.
"""

import inspect
import logging
import math
from collections.abc import Callable
from typing import Final, TypeAlias

from swimring.errors import ConfigError, is_exit

from .endpoint import NodeView
from .health_checks import takes_one_argument

GaugeFunction: TypeAlias = Callable[[NodeView], float]
"""A function that takes the node, and returns the number at once."""

COPIES_GAUGE: Final = "copies"
"""The gauge that each service with state has: the number of its states on the node."""

_log = logging.getLogger("swimring.service")


class Gauges:
    """The gauges of one service, in the order of their declaration."""

    def __init__(self, service: str) -> None:
        self._service: Final = service
        self._functions: dict[str, GaugeFunction] = {}
        self._failing = set[str]()

    def declare(self, function: GaugeFunction) -> None:
        """Add a gauge.

        Raises:
            ConfigError: the function cannot be a gauge, or its name is taken.
        """
        name = getattr(function, "__name__", repr(function))
        setting = f"service {self._service}: gauge {name}"
        if not name.isidentifier() or inspect.iscoroutinefunction(function) or not takes_one_argument(function):
            raise ConfigError(setting, repr(function), "def NAME(node: NodeView) -> int")
        if name in self._functions:
            raise ConfigError(setting, "a second gauge of this name", "each name once: it is shown with the number")
        if name == COPIES_GAUGE:
            raise ConfigError(
                setting, "a reserved name", f"another one: each service has {COPIES_GAUGE}, the number of its states"
            )
        self._functions[name] = function

    def read(self, node: NodeView) -> dict[str, float]:
        """Return the numbers by name. One that fails is left out, and logged once until it has succeeded again."""
        found = dict[str, float]()
        for name, function in self._functions.items():
            try:
                value: object = function(node)
                if not isinstance(value, int | float) or not math.isfinite(value):
                    raise TypeError(f"a gauge is a finite number, not {value!r:.100}")
            except BaseException as error:
                if is_exit(error):
                    raise
                if name not in self._failing:
                    self._failing.add(name)
                    _log.exception("gauge %s of %s failed", name, self._service, extra={"event": "gauge.failed"})
            else:
                self._failing.discard(name)
                found[name] = +value  # a bool becomes an int
        return found
