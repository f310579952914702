"""Parse the text of a value. Options, variables and the settings file take the same spellings."""

from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any, Final

from swimring.errors import ConfigError

AUTO: Final = "auto"
OFF: Final = "off"

_BOOLEANS: Final = {
    **dict.fromkeys(("1", "true", "yes", "on", "t", "y"), True),
    **dict.fromkeys(("0", "false", "no", "off", "f", "n"), False),
}
_SECONDS: Final = {"": 1, "ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86_400}
_BYTES: Final = {
    "": 1,
    "b": 1,
    **{f"{prefix}b": 1000**power for power, prefix in enumerate("kmgt", start=1)},
    **{f"{prefix}i{b}": 1024**power for power, prefix in enumerate("kmgt", start=1) for b in ("b", "")},
}
"""Factors of the units. K, M and G alone are missing: they mean 1000 to some programs and 1024 to others."""


class Kind(Enum):
    """Type of an option. The value describes it in messages."""

    TEXT = "a text"
    INTEGER = "a whole number"
    BOOLEAN = "true or false"
    TEXTS = "a list of texts"
    DURATION = "a time, such as 30s, 500ms or 2m"
    SIZE = "a size, such as 512MiB, 64kB or 1024"
    OPTIONAL_ADDRESS = "HOST:PORT, off or auto"


def _parse_quantity(text: str, units: Mapping[str, float]) -> float:
    """Return the number before a unit, times its factor; an int if both are whole."""
    written = text.strip().lower()
    for unit, factor in units.items():
        number = written.removesuffix(unit)
        if unit and number == written:
            continue
        # Base 0 also reads forms such as 0x10. `int` comes first, so that a large size stays exact.
        for read in (lambda digits: int(digits, 0), float):
            try:
                value: float = read(number) * factor
            except ValueError:
                continue
            # Only NaN differs from itself.
            if value != value:
                raise ValueError(text)
            return value
    raise ValueError(text)


def _parse_address(text: str) -> str:
    word = text.strip().lower()
    if word in _BOOLEANS:
        return AUTO if _BOOLEANS[word] else OFF
    return word if word == AUTO else text


_PARSERS: Final[Mapping[Kind, Callable[[str], Any]]] = {
    Kind.TEXT: str,
    Kind.TEXTS: lambda text: tuple(filter(None, (part.strip() for part in text.split(",")))),
    Kind.BOOLEAN: lambda text: _BOOLEANS[text.strip().lower()],
    Kind.INTEGER: int,
    Kind.DURATION: lambda text: _parse_quantity(text, _SECONDS),
    Kind.SIZE: lambda text: _parse_quantity(text, _BYTES),
    Kind.OPTIONAL_ADDRESS: _parse_address,
}


def parse_value(kind: Kind, text: str, *, setting: str, where: str = "") -> Any:
    """Return the value that `text` stands for: seconds for a duration, bytes for a size.

    Raises:
        ConfigError: the text has another form.
    """
    try:
        return _PARSERS[kind](text)
    except KeyError, ValueError:
        raise ConfigError(setting, text, f"{where}it takes {kind.value}") from None
