"""Signatures of functions whose annotations may name what exists only for type checkers, as that of a request may."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return what `inspect.signature` does, with a forward reference for each name that has no value."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def annotations_of(function: Callable[..., Any]) -> dict[str, Any]:
    """Return ``__annotations__``, with a forward reference for each name that has no value."""
    return inspect.get_annotations(function, format=Format.FORWARDREF)
