"""Signatures of functions whose annotations may name what exists only for type checkers, as that of a request may."""

from __future__ import annotations

import inspect
import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

_OPTIONS: dict[str, Any] = {}
if sys.version_info >= (3, 14):  # it evaluates annotations when they are read, and would raise NameError
    from annotationlib import Format

    _OPTIONS["annotation_format"] = Format.FORWARDREF


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return what `inspect.signature` does, with a forward reference for each name that has no value."""
    return inspect.signature(function, **_OPTIONS)


def annotations_of(function: Callable[..., Any]) -> dict[str, Any]:
    """Return ``__annotations__``, with a forward reference for each name that has no value."""
    if sys.version_info >= (3, 14):
        return inspect.get_annotations(function, format=Format.FORWARDREF)
    return function.__annotations__
