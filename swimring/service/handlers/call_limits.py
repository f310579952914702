"""The limits on the calls of a service or a handler: how many at once, how many a second, and how long to wait.

They have two sources. A program declares `CallLimits` in its code. An operator replaces some of them on a running
cluster, as with ``swimring config set rate/shop 100``, and `read_limit_overrides` parses those settings. This file only
checks them. `swimring.node.requests.service_limits` enforces them.
"""

import math
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field

from swimring.errors import ConfigError
from swimring.identity import check_name
from swimring.policies import Rate


@dataclass(frozen=True, slots=True, kw_only=True)
class CallLimits:
    """The arguments of `Service` or `Service.on` with these names. None is no bound."""

    at_once: int | None = None
    queue_for: float | None = None
    rate: Rate | None = None
    breaker: bool = False

    def checked(self, setting: str) -> CallLimits:
        """Return these limits if they are valid.

        Raises:
            ConfigError: one of them is not; the text begins with ``setting``.
        """
        if self.at_once is not None:
            _check_at_once(f"{setting}: at_once", self.at_once)
        if self.queue_for is not None:
            _check_queue_for(f"{setting}: queue_for", self.queue_for)
        if not isinstance(self.rate, Rate | None):
            raise ConfigError(f"{setting}: rate", self.rate, "a swimring.Rate, such as Rate(100, per='peer')")
        if not isinstance(self.breaker, bool):
            raise ConfigError(f"{setting}: breaker", self.breaker, "True or False")
        return self


@dataclass(slots=True)
class LimitOverrides:
    """What replaces the limits of one service at run time."""

    rates: dict[str | None, Rate] = field(default_factory=dict)
    """By the glob pattern of the callers; under None that of the whole service."""
    at_once: dict[str | None, int] = field(default_factory=dict)
    """By command; under None that of the whole service."""
    queue_for: float | None = None


def read_limit_overrides(settings: Mapping[str, object]) -> dict[str, LimitOverrides]:
    """Return the overrides of each service that ``settings`` name.

    The names are ``rate/SERVICE[/PEERS]`` for calls a second, ``at_once/SERVICE[/COMMAND]`` for a number of calls, and
    ``queue_for/SERVICE`` for seconds.

    Raises:
        ConfigError: a name is none of these, or its value does not fit.
    """
    found: dict[str, LimitOverrides] = {}
    for name, value in settings.items():
        kind, service, part = [*name.split("/", 2), None, None][:3]
        has_wrong_part = part == "" or (kind == "queue_for" and part is not None)
        if kind not in {"rate", "at_once", "queue_for"} or not service or has_wrong_part:
            raise ConfigError("limit", name, "rate/SERVICE[/PEERS], at_once/SERVICE[/COMMAND] or queue_for/SERVICE")
        overrides = found.setdefault(check_name(service, setting=name), LimitOverrides())
        if kind == "at_once":
            overrides.at_once[part] = _check_at_once(name, value)
        elif kind == "queue_for":
            overrides.queue_for = _check_queue_for(name, value)
        elif isinstance(value, (int, float)) and not isinstance(value, bool) and _fits_float(value):
            overrides.rates[part] = Rate(value, per="service" if part is None else "peer")
        else:
            raise ConfigError(name, value, "calls a second; 0 blocks")
    return found


def _check_at_once(setting: str, value: object) -> int:
    if type(value) is not int or value < 1:
        raise ConfigError(setting, value, "a whole number of calls from 1 on; a rate of 0 blocks")
    return value


def _check_queue_for(setting: str, value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not (_fits_float(value) or value == math.inf):
        raise ConfigError(setting, value, "seconds, 0 or more")
    return value


def _fits_float(value: float) -> bool:
    """Return whether ``value`` is 0 or more, and finite as a float. A larger int raises in each sum with a time."""
    return 0 <= value <= sys.float_info.max
