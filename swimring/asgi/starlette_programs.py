"""Prepares a program of Starlette or FastAPI at its start. A mounted program has no start of its own."""

import sys
from collections.abc import Callable, Iterable, Iterator
from http import HTTPStatus
from typing import Any, Final

from starlette.applications import Starlette
from starlette.middleware.errors import ServerErrorMiddleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Host, Mount, Router

from swimring import errors
from swimring._internal.error_codes import ErrorCode, code_of
from swimring._internal.nested_errors import single_error

_ANSWERS: Final = (errors.HandlerFailed, errors.InvalidRequest, errors.InvalidResult, errors.Blocked)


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
    program: Any,
    list_routes: Callable[[Any], Iterable[Any]] = iter,
    of_mounts: tuple[str, ...] = (),
    around: tuple[int, ...] = (),
) -> Iterator[tuple[Starlette | Router, tuple[str, ...]]]:
    """Yield ``program`` and those that are mounted into it, each with the parameters in the paths of its mounts.

    With FastAPI's ``iter_route_contexts`` as ``list_routes``, this finds the mounts of included routers too.
    ``around`` has the ids of the programs that ``program`` is mounted into.
    """
    while not isinstance(program, Starlette | Router):
        if not hasattr(program, "app"):  # by which middleware has what it wraps
            return
        program = program.app
    yield program, of_mounts
    if id(program) in around:  # it is mounted into itself, to answer under a prefix too
        return
    for route in list_routes(program.routes):
        if isinstance(getattr(route, "original_route", route), Mount | Host):
            names = route.param_convertors.keys() - {"path"}
            yield from programs_in(route.app, list_routes, (*of_mounts, *names), (*around, id(program)))


async def _answer_uncaught(_request: Request, error: Exception) -> Response:
    """Answer for a route of the program. It is a 500, unless the cluster gave no answer or refused a changed retry.

    Whether a wrong argument or a missing key is the client's mistake, only the route knows. And the route may have made
    other calls before, so it never answers 429 or 503, which invite a client to repeat its request.
    """
    cause = single_error(error)
    if isinstance(cause, errors.InvalidRequest) and code_of(cause) is ErrorCode.PLACE_TAKEN:
        return PlainTextResponse(cause.reason, HTTPStatus.BAD_REQUEST.value)
    is_timeout = type(cause) is TimeoutError and cause.errno is None
    # A program on asyncio does not import Trio, which has `TooSlowError`.
    if is_timeout or isinstance(cause, errors.DeadlineExceeded) or type(cause).__name__ == "TooSlowError":
        status = HTTPStatus.GATEWAY_TIMEOUT
    elif isinstance(cause, errors.CallError | errors.NodeClosed) and not isinstance(cause, _ANSWERS):
        status = HTTPStatus.BAD_GATEWAY
    else:
        status = HTTPStatus.INTERNAL_SERVER_ERROR
    return PlainTextResponse(status.phrase, status.value)
