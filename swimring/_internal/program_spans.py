"""Finds the spans that a program or its web framework has made with OpenTelemetry, without importing that package."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable


def span_ids(among: Iterable[Any] | None = None) -> dict[str, str]:
    """Return the log's fields for the first span ``among`` these objects, or for the current one; empty if none."""
    module = sys.modules.get("opentelemetry.trace")
    if module is None or not hasattr(module, "Span") or not hasattr(module, "get_current_span"):  # not fully imported
        return {}
    for candidate in [module.get_current_span()] if among is None else among:
        if issubclass(type(candidate), module.Span) and (ids := candidate.get_span_context()).is_valid:
            return {"trace_id": f"{ids.trace_id:032x}", "span_id": f"{ids.span_id:016x}"}
    return {}
