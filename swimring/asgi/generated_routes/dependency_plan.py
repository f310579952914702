"""A fast path for the dependencies of a FastAPI route, such as a login: works out their order once, as a flat list.

FastAPI walks the tree of a route's dependencies anew for each request, which is slow beside a call of swimring.
`DependencyPlan` makes the same calls in the same order from a list. It reads FastAPI's private class ``Dependant``.

Invariant: a route has a plan only if this module knows every part of every dependency. So a dependency, which may be
the login, is never left out. With anything unknown, also from a later FastAPI, there is no plan, and FastAPI runs them.
"""

import dataclasses
import inspect
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

lazy from fastapi import Request
lazy from fastapi.routing import APIRoute
lazy from starlette.types import Scope

from swimring._internal.fallbacks import note_fallback

try:
    from fastapi.dependencies.utils import request_params_to_args

    _CAN_READ_FIELDS = list(inspect.signature(request_params_to_args).parameters) == ["fields", "received_params"]
except ImportError:  # the function is not public
    _CAN_READ_FIELDS = False


_SOURCES: Final = {"path_params": "path_params", "header_params": "headers", "cookie_params": "cookies"}
"""For each list of fields in FastAPI's ``Dependant``, the attribute of a request that has their values."""
# The attributes of a ``Dependant`` that name a parameter which gets the request itself.
_TAKING_REQUEST: Final = ("request_param_name", "http_connection_param_name")
_SLOWER: Final = "generated routes are slower"
_KNOWN: Final = frozenset({*_SOURCES, *_TAKING_REQUEST, "dependencies", "name", "call", "path", "use_cache"})
"""The attributes of a ``Dependant`` that a plan handles. If any other is set, the route gets no plan."""
_PLAN: Final = "swimring_plan"
"""The attribute under which a plan is cached on FastAPI's record of an included route."""


class _Step(NamedTuple):
    """One use of a dependency."""

    call: Callable[..., Awaitable[Any]]
    taking_request: list[str]
    """Its parameters that get the request itself."""
    fields: list[tuple[Any, str]]
    """Its parameters from the path, the headers or the cookies, each list with the attribute of the request."""
    needs: list[tuple[str, object]]
    """Its own dependencies, each with the parameter that takes the result."""


class DependencyPlan:
    """The ``async def`` dependencies of one inclusion of a route, in FastAPI's order."""

    def __init__(self, route: Any) -> None:
        """Take the ``Dependant`` of a route, all of whose dependencies have passed `_is_plain`."""
        self._steps: Final[list[_Step]] = []
        self._needs: Final = self._add_dependencies(route)

    def _add_dependencies(self, dependant: Any) -> list[tuple[str, object]]:
        """Add a step for each dependency of ``dependant``, behind those for its own; return its `_Step.needs`."""
        needs: list[tuple[str, object]] = []
        for dependency in dependant.dependencies:
            inner_needs = self._add_dependencies(dependency)
            taking_request = [name for kind in _TAKING_REQUEST if (name := getattr(dependency, kind))]
            fields = []
            for kind, source in _SOURCES.items():
                if declared := getattr(dependency, kind):
                    fields.append((declared, source))
            self._steps.append(_Step(dependency.call, taking_request, fields, inner_needs))
            if dependency.name is not None:
                needs.append((dependency.name, dependency.call))
        return needs

    async def run(self, request: Request) -> tuple[dict[str, Any], list[Any]]:
        """Run each dependency once; return the arguments of the route, and the mistakes in the request.

        As in FastAPI, a wrong field keeps only its dependency from running, and those that need its result.
        """
        results: dict[object, Any] = {}
        mistakes: list[Any] = []
        for call, taking_request, fields, needs in self._steps:
            arguments: dict[str, Any] = dict.fromkeys(taking_request, request)
            can_run = call not in results
            for name, needed in needs:
                arguments[name] = results.get(needed)
                can_run &= needed in results
            for declared, source in fields:
                values, wrong = request_params_to_args(declared, getattr(request, source))
                arguments |= values
                mistakes += wrong
                can_run &= not wrong
            if can_run:
                results[call] = await call(**arguments)
        return {name: results.get(needed) for name, needed in self._needs}, mistakes


def plan_for(route: APIRoute, scope: Scope) -> DependencyPlan | None:
    """Return the plan for a request to ``route``; None if FastAPI has to answer it."""
    # A route may be included twice, with different logins. FastAPI has no public name for the inclusion that applies.
    inclusion = scope.get("fastapi", {}).get("effective_route_context")
    if getattr(inclusion, "original_route", None) is not route:
        return None
    # Tracing and a limit on the size of the body are further features that a plan does not implement.
    if "fastapi.telemetry" in scope or "starlette.max_body_size" in scope:
        return None
    try:
        if inclusion.max_body_size is not None:  # that of a router is not in the scope yet
            return None
        dependant = inclusion.dependant
        # Tests override dependencies at any time, and monitoring libraries wrap the function of a route.
        if inclusion.dependency_overrides_provider.dependency_overrides or dependant.call is not route.endpoint:
            return None
        if not hasattr(inclusion, _PLAN):
            if not _CAN_READ_FIELDS:
                note_fallback("fastapi", _SLOWER)
            is_plain = _CAN_READ_FIELDS and all(map(_is_plain, dependant.dependencies))
            setattr(inclusion, _PLAN, DependencyPlan(dependant) if is_plain else None)
    except AttributeError, TypeError:  # a FastAPI with other private classes
        note_fallback("fastapi", _SLOWER)
        return None
    plan: DependencyPlan | None = getattr(inclusion, _PLAN)
    return plan


def _is_plain(dependant: Any) -> bool:
    """Return whether a dependency, and each one that it has, is a cached ``async def`` with known parts only."""
    function = dependant.call if inspect.isroutine(dependant.call) else type(dependant.call).__call__
    is_async = inspect.iscoroutinefunction(function) and inspect.iscoroutinefunction(inspect.unwrap(function))
    if not (is_async and dependant.use_cache):
        return False
    unknown_parts = [part.name for part in dataclasses.fields(dependant) if part.name not in _KNOWN]
    if any(getattr(dependant, name) for name in unknown_parts):
        return False
    return all(dependency.name is not None and _is_plain(dependency) for dependency in dependant.dependencies)
