"""The types of the results that a workflow's journals store, so that a deploy can check their fields.

Steps are not declared. But a workflow has to refer to them, and their first parameter shows what they are.
"""

import inspect
import re
from contextlib import suppress
from types import GenericAlias
from typing import Any

from swimring import Endpoint
from swimring.recipes._shared.signatures import read_signature

from .namesakes import find_referenced, is_function, origin_of
from .signatures import signature_of


def result_types(workflow: object) -> dict[str, object]:
    """Return the result types of the steps and handlers that ``workflow`` refers to, by their names in a journal.

    Steps of one name get their origins as names, since a journal tells them apart by those.
    """
    results: dict[str, dict[str, list[object]]] = {}
    found = find_referenced(workflow, lambda each: _is_handler(each) or _is_step(each), always=frozenset({"__call__"}))
    for function in found:
        with suppress(Exception):  # an annotation is any code. A run that reaches this one stores no result
            result = signature_of(function).hints.get("return", Any)
            title, origin = _names_of(function)
            results.setdefault(title, {}).setdefault(origin, []).append(result)
    # Sorted, because the order of the search may follow that of a set, which differs between processes.
    return {
        title if len(by_origin) == 1 else origin: GenericAlias(tuple, tuple(sorted(by_origin[origin], key=repr)))
        for title, by_origin in sorted(results.items())
        for origin in sorted(by_origin)
    }


def _is_handler(candidate: object) -> bool:
    return issubclass(type(candidate), Endpoint)


def _is_step(candidate: Any) -> bool:
    """Return whether the first parameter of an async function is named ``step`` or annotated as `Step`."""
    if not is_function(candidate):
        return False
    try:
        # This comes first: reading a signature runs its annotations, and their lazy imports.
        if not inspect.iscoroutinefunction(inspect.unwrap(candidate)) and not inspect.iscoroutinefunction(candidate):
            return False
        first, *_ = read_signature(candidate).parameters.values()
    except Exception:  # noqa: BLE001 - it has none, or wraps an object that raises
        return False
    if first.name == "step":
        return True
    # As text, since that annotation need not be importable.
    return re.search(r"\bStep\b", inspect.formatannotation(first.annotation)) is not None


def _names_of(function: Any) -> tuple[str, str]:
    """Return the title of a step or call, and its origin."""
    if _is_handler(function):
        return f"call {function}", ""
    origin = origin_of(function)
    qualified = origin.partition(":")[2].removesuffix(".__call__")
    return f"step {qualified.rpartition('.')[2]}", origin
