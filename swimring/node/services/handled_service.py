"""The service whose code runs in the current context: that of a handler, a task, a health check or a resource."""

from contextvars import ContextVar
from typing import Final

current: Final[ContextVar[tuple[object, str, bool]]] = ContextVar("swimring_handling", default=(None, "", False))
"""Where that is, the name of the service, and whether the code runs for a call.

`enter_service` sets it, and `Wiring.enter_handler` for each call.
"""


def enter_service(holder: object, service: str) -> None:
    """Let this context be that of ``service`` on the node whose services share ``holder``, for as long as it lives."""
    current.set((holder, service, False))  # never reset: each call and each resource has its own context


def enter_web_requests() -> None:
    """Let this context, and those of the tasks that it starts, count as calls that belong to no service."""
    current.set((None, "", True))


def is_in_call() -> bool:
    """Return whether this context is that of a call or a web request, or of a task that these have started."""
    return current.get()[2]


def calling_service() -> str:
    """Return the service whose code makes the calls of this context; empty for code outside all services."""
    return current.get()[1]


def service_at(holder: object) -> str | None:
    """Return the service of this context; None if it belongs to no service, or to another node."""
    at, service, _ = current.get()
    return service if at is holder else None
