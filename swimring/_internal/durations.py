"""Durations, which users give as seconds or as a `datetime.timedelta`. Inside swimring they are seconds."""

from dataclasses import fields
from datetime import timedelta
from typing import Any, Final, SupportsFloat, overload

from swimring.errors import ConfigError

type Duration = float | timedelta

_FORM: Final = "a number of seconds, or a timedelta"


@overload
def to_seconds(duration: Duration, setting: str = ...) -> float: ...
@overload
def to_seconds(duration: Duration | None, setting: str = ...) -> float | None: ...
def to_seconds(duration: Duration | None, setting: str = "duration") -> float | None:
    """Return a number of seconds or a `datetime.timedelta` as seconds. None stays None, and no range is checked.

    Raises:
        ConfigError: ``duration`` is of another type, or too large for a float. The error names ``setting``.
    """
    given: object = duration
    if given is None or isinstance(given, float):
        return given
    if isinstance(given, timedelta):
        return given.total_seconds()
    if not isinstance(given, (int, SupportsFloat)):
        raise ConfigError(setting, given, _FORM)
    try:
        seconds = float(given)
    except OverflowError:
        raise ConfigError(setting, "a number with over 300 digits", _FORM) from None
    return given if isinstance(given, int) else seconds


def convert_fields(settings: Any) -> None:
    """Replace each timedelta in the fields of type float of a frozen dataclass by its seconds."""
    for field in fields(settings):
        if field.type is float and isinstance(value := getattr(settings, field.name), timedelta):
            object.__setattr__(settings, field.name, value.total_seconds())
