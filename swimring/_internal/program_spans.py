"""Finds the spans that a program or its web framework has made with OpenTelemetry, without importing that package."""

import sys
from collections.abc import Iterable
from contextvars import ContextVar
from typing import Any, Final

own_span: Final = ContextVar[object]("swimring_own_span", default=None)
"""The last span that swimring has made current. `current_trace` stands for it, and a block may have changed that."""


def span_ids(among: Iterable[Any] | None = None) -> dict[str, str]:
    """Return the log's fields for the first span ``among`` these objects, or for the program's current one."""
    module = sys.modules.get("opentelemetry.trace")
    if module is None or not hasattr(module, "Span") or not hasattr(module, "get_current_span"):  # not fully imported
        return {}
    if among is None:
        current = module.get_current_span()
        among = () if current is own_span.get() else (current,)
    for candidate in among:
        if issubclass(type(candidate), module.Span) and (ids := candidate.get_span_context()).is_valid:
            return {"trace_id": f"{ids.trace_id:032x}", "span_id": f"{ids.span_id:016x}"}
    return {}
