"""Durations, which users give as seconds or as a `datetime.timedelta`. Inside swimring they are seconds."""

from dataclasses import fields
from datetime import timedelta
from typing import Any, SupportsFloat, overload

from swimring.errors import ConfigError

type Duration = float | timedelta


@overload
def to_seconds(duration: Duration, setting: str = ...) -> float: ...
@overload
def to_seconds(duration: Duration | None, setting: str = ...) -> float | None: ...
def to_seconds(duration: Duration | None, setting: str = "duration") -> float | None:
    """Return a number of seconds or a `datetime.timedelta` as seconds. None stays None, and no range is checked.

    Raises:
        ConfigError: ``duration`` is of another type. The error names ``setting``.
    """
    given: object = duration
    if given is None or isinstance(given, (int, float)):
        return given
    if isinstance(given, timedelta):
        return given.total_seconds()
    if isinstance(given, SupportsFloat):
        return float(given)
    raise ConfigError(setting, given, "a number of seconds, or a timedelta")


def convert_fields(settings: Any) -> None:
    """Replace each timedelta in the fields of type float of a frozen dataclass by its seconds."""
    for field in fields(settings):
        if field.type is float and isinstance(value := getattr(settings, field.name), timedelta):
            object.__setattr__(settings, field.name, value.total_seconds())
