"""Lets a test name a ready-made invariant with or without parentheses.

An *invariant* is a function that the simulation calls again and again to check the cluster. Some ready-made ones have
settings, and so are functions that return the invariant. If a test passed such a function itself, it would check
nothing. `as_invariant` recognises those that are marked with `makes_invariant`, and calls them with their defaults.
"""

import inspect
from collections.abc import Callable
from typing import Any, Final

from swimring.errors import ConfigError

_FACTORIES: Final[list[Callable[..., Any]]] = []


def makes_invariant[F: Callable[..., Any]](factory: F) -> F:
    """Mark a function that takes settings, and returns an invariant."""
    _FACTORIES.append(factory)
    return factory


def as_invariant(rule: Callable[..., Any]) -> Callable[..., Any]:
    """Return ``rule``; or, if it makes an invariant, the one with the default settings.

    Raises:
        ConfigError: a setting has no default.
    """
    if rule not in _FACTORIES:
        return rule
    settings = inspect.signature(rule).parameters.values()
    required = [setting.name for setting in settings if setting.default is setting.empty]
    if required:
        raise ConfigError("rule", f"{rule.__name__} without arguments", f"{rule.__name__}({', '.join(required)})")
    invariant: Callable[..., Any] = rule()
    return invariant
