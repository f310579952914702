"""The types of the results that a workflow's journals store, so that a deploy can check their fields.

Steps are not declared. But a workflow has to refer to them, and their first parameter shows what they are.
"""

from __future__ import annotations

import inspect
import re
from contextlib import suppress
from types import GenericAlias
from typing import Any

from swimring import Endpoint, SwimringError
from swimring.recipes._shared.signatures import read_signature

from .namesakes import find_referenced, is_function, origin_of
from .signatures import signature_of


def result_types(workflow: object) -> dict[str, object]:
    """Return the result types of the steps and handlers that ``workflow`` refers to, by their names in a journal."""
    results: dict[str, list[object]] = {}
    found = find_referenced(workflow, lambda each: _is_handler(each) or _is_step(each), always=frozenset({"__call__"}))
    for function in found:
        with suppress(SwimringError, TypeError, ValueError):  # a run that reaches it becomes stuck, and stores nothing
            result = signature_of(function).hints.get("return", Any)
            results.setdefault(_title_of(function), []).append(result)
    return {title: GenericAlias(tuple, tuple(results[title])) for title in sorted(results)}


def _is_handler(candidate: object) -> bool:
    return issubclass(type(candidate), Endpoint)


def _is_step(candidate: Any) -> bool:
    """Return whether the first parameter of an async function is annotated as `Step`, or else is named ``step``."""
    if not is_function(candidate):
        return False
    try:
        first, *_ = read_signature(candidate).parameters.values()
    except (TypeError, ValueError):
        return False
    if not inspect.iscoroutinefunction(inspect.unwrap(candidate)) and not inspect.iscoroutinefunction(candidate):
        return False
    if first.annotation is first.empty:
        return first.name == "step"
    # As text, since that annotation need not be importable.
    return re.search(r"\bStep\b", inspect.formatannotation(first.annotation)) is not None


def _title_of(function: Any) -> str:
    if _is_handler(function):
        return f"call {function.cmd}"
    qualified = origin_of(function).partition(":")[2].removesuffix(".__call__")
    return f"step {qualified.rpartition('.')[2]}"
