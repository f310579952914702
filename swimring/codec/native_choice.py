"""The choice between the codec in C and the one in Python, which is made once for a process.

A wheel contains the compiled modules if there was a compiler where it was built. An editable install keeps the files
that it was installed with, so those of another version are ignored. ``SWIMRING_NATIVE=0`` selects Python.
"""

from __future__ import annotations

import os
from functools import update_wrapper
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from .cbor import decode, encode

__all__ = ["NATIVE_VARIABLE", "decode", "encode", "load_native"]

_VERSION: Final = 5
"""The version of the compiled modules. Increase it here and in both of them when a signature or a result changes."""
NATIVE_VARIABLE: Final = "SWIMRING_NATIVE"
_OFF: Final = frozenset({"0", "false", "no", "off"})
_AROUND: Final = " \t\r\n\"'"
"""What files of variables leave around a value. The settings ignore it, too."""


def load_native(package: str) -> tuple[Any, str]:
    """Return the compiled module of ``package`` and an empty text, or None and the reason."""
    if os.environ.get(NATIVE_VARIABLE, "").strip(_AROUND).lower() in _OFF:
        return None, f"{NATIVE_VARIABLE} turns the one in C off"
    try:
        module = import_module(f"{package}._native")
    except ModuleNotFoundError:
        return None, "this installation has none in C"
    except (ImportError, AttributeError):  # it uses names of the release that it was compiled for
        module = None
    if module is None or module.VERSION != _VERSION:
        return None, "the one in C is of another version: install swimring again"
    return module, ""


_native, _ = load_native("swimring.codec")
if _native is not None and not TYPE_CHECKING:  # with the signatures and the docstrings of the functions in Python
    encode = update_wrapper(_native.encode, encode)
    decode = update_wrapper(_native.decode, decode)
