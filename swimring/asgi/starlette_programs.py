"""Prepares a program of Starlette or FastAPI at its start. A mounted program has no start of its own."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from starlette.applications import Starlette
from starlette.middleware.errors import ServerErrorMiddleware
from starlette.routing import Host, Mount, Router

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from starlette.requests import Request
    from starlette.responses import Response


def prepare(outermost: object) -> None:
    """Check the generated routes, and let the program's own routes answer a call without an answer with 502 or 504.

    Raises:
        ConfigError: a generated route only looks guarded.
    """
    # A program that has not imported this module has no generated routes, and may lack FastAPI.
    if (checks := sys.modules.get(f"{__package__}.generated_routes.unguarded_routes")) is not None:
        checks.check_routes(outermost)
    # The handler for `Exception` gets only what no other handler and no middleware has taken.
    for program, _ in programs_in(outermost):
        if isinstance(program, Starlette) and program.exception_handlers.keys().isdisjoint([Exception, 500]):
            program.add_exception_handler(Exception, _answer_uncaught)
            if isinstance(program.middleware_stack, ServerErrorMiddleware):  # it was built for the lifespan
                program.middleware_stack.handler = _answer_uncaught


def programs_in(
    program: Any, list_routes: Callable[[Any], Iterable[Any]] = iter, of_mounts: tuple[str, ...] = ()
) -> Iterator[tuple[Starlette | Router, tuple[str, ...]]]:
    """Yield ``program`` and those that are mounted into it, each with the parameters in the paths of its mounts.

    With FastAPI's ``iter_route_contexts`` as ``list_routes``, this finds the mounts of included routers too.
    """
    while not isinstance(program, Starlette | Router):
        if not hasattr(program, "app"):  # by which middleware has what it wraps
            return
        program = program.app
    yield program, of_mounts
    for route in list_routes(program.routes):
        if isinstance(getattr(route, "original_route", route), Mount | Host):
            names = route.param_convertors.keys() - {"path"}
            yield from programs_in(route.app, list_routes, (*of_mounts, *names))


async def _answer_uncaught(request: Request, error: Exception) -> Response:
    from .generated_routes.problems import answer_uncaught  # noqa: PLC0415 - most programs start without it

    return answer_uncaught(error, getattr(request.scope.get("route"), "path", "an unknown route"))
