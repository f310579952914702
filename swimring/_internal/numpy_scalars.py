"""Numbers of numpy as those of Python, without an import of numpy."""

from typing import Any, Final

# By ``dtype.kind`` and not by base class, since numpy counts timedelta64 among its integers.
_PLAIN_TYPES: Final = {"b": bool, "i": int, "u": int, "f": float}


def plain_number(value: Any) -> Any:
    """Return a boolean, integer or float of numpy as a bool, int or float, and any other value unchanged."""
    if type(value).__module__ != "numpy" or not hasattr(value, "dtype") or getattr(value, "shape", None) != ():
        return value
    plain = _PLAIN_TYPES.get(value.dtype.kind)
    return value if plain is None else plain(value)
