"""Finds the handlers that share the calls of one command.

    @app.on("price")                                the *general* handler
    @app.on({"cmd": "price", "guest": "child"})     a *special case* of it

A caller names one handler, but sends only a message, and the node gives that message to the first pattern that matches.
So ``call(price, guest="child")`` runs the special case. Web routes and contracts both stand for one handler, and ask
here which others may answer in its place. No function of this file runs a predicate of the program.
"""

import re
from collections.abc import Mapping
from contextlib import suppress

from swimring.codec import compile_validator
from swimring.patterns import Order
from swimring.patterns.conditions import Satisfying

from .handlers.endpoint import BaseEndpoint
from .parameters import RESERVED
from .service import Service


def service_of(endpoint: BaseEndpoint[...]) -> Service | None:
    """Return the service that has registered a handler with `Service.on`."""
    service: Service | None = endpoint._declared_in  # noqa: SLF001 - a member would be public
    return service


def special_cases(service: Service, handler: BaseEndpoint[...], fixed: Mapping[str, object]) -> list[BaseEndpoint[...]]:
    """Return the handlers that may take a message with the fields ``fixed`` from ``handler``, the strongest first."""
    ranked = list(service.endpoints)
    if service.order is Order.DEPTH:
        ranked.sort(key=lambda endpoint: endpoint.pattern.specificity, reverse=True)  # ties keep their order
    if handler not in ranked:  # a later handler has replaced that of a recipe
        return []
    return [endpoint for endpoint in ranked[: ranked.index(handler)] if _may_match(endpoint, fixed)]


def _may_match(endpoint: BaseEndpoint[...], fixed: Mapping[str, object]) -> bool:
    for name, condition in endpoint.pattern.fields:
        if name in fixed and not isinstance(condition, Satisfying) and not condition.accepts(fixed[name]):
            return False
    return True


def readable_literals(handler: BaseEndpoint[...], literals: Mapping[str, object]) -> list[str]:
    """Return the fields of a removed special case whose ``literals`` reach ``handler`` as equal arguments.

    This runs its validators, which may take more than a schema shows, as an `enum.IntFlag` takes undeclared bits.
    """
    signature = handler.signature
    readable = []
    for name in sorted(literals.keys() - RESERVED - dict(handler.pattern.fields).keys()):
        hint = signature.fields.get(name, signature.further)
        if hint is not None:
            with suppress(Exception):  # whatever a validator raises, the schema decides then
                if compile_validator(hint).load(literals[name]) == literals[name]:
                    readable.append(name)
    return readable


def is_written(endpoint: BaseEndpoint[...]) -> bool:
    """Return whether a written contract has this handler: its pattern has a command, and only literals."""
    return endpoint.cmd is not None and dict(endpoint.pattern.fields).keys() == endpoint.pattern.literals.keys()


def same_names(service: Service, cmd: str) -> list[BaseEndpoint[...]]:
    """Return the handlers that a contract names after ``cmd``: ``price``, ``price_``, ``price__``, in this order."""
    written = filter(is_written, service.endpoints)
    return [endpoint for endpoint in written if _as_name(endpoint.cmd or "") == _as_name(cmd)]


def has_written_name(endpoint: BaseEndpoint[...]) -> bool:
    """Return whether the function of a contract's handler is named as by `same_names`, and not by hand."""
    return _as_name(getattr(endpoint.function, "__name__", "")) == _as_name(endpoint.cmd or "")


def _as_name(cmd: str) -> str:
    return re.sub(r"\W", "_", cmd).strip("_")


def text_of(endpoint: BaseEndpoint[...]) -> str:
    """Return the pattern of a handler as a text that does not depend on the order of its fields."""
    conditions = sorted(f"{name!r}: {condition}" for name, condition in endpoint.pattern.fields if name != "ns")
    return "{" + ", ".join(conditions) + "}"
