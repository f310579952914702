"""The method, the path and the status of a handler's route, which OpenAPI calls an *operation*."""

import re
from dataclasses import dataclass
from types import NoneType
from typing import Final, Self
from uuid import UUID

from starlette.convertors import CONVERTOR_TYPES
from starlette.routing import PARAM_REGEX

from swimring.codec.values.hints import union_members
from swimring.errors import ConfigError
from swimring.service import BaseEndpoint, Endpoint

BODY_METHODS: Final = frozenset({"POST", "PUT", "PATCH"})
EMPTY_STATUSES: Final = frozenset({204, 205, 304})
"""The statuses whose answers have no body (RFC 9110)."""
_CONVERTED: Final = {":int": int, ":float": float, ":uuid": UUID}
"""The convertors of Starlette that do not keep the text: they drop zeros, round, and change the case."""
_FORM: Final = re.compile(r"(GET|POST|PUT|PATCH|DELETE) (/[^\s?#]*)")
_OF_OTHER_FRAMEWORKS: Final = re.compile(r"/:\w|<[\w:]+>")
"""A parameter as Express or Flask write it. Starlette would take it for plain text."""


def has_convertor(path: str) -> bool:
    """Return whether a parameter of ``path`` has a convertor that may refuse its text."""
    return any(convertor not in {"", ":str", ":path"} for _, convertor in PARAM_REGEX.findall(path))


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """Where a handler answers. A WebSocket has the method of its handshake, which is GET."""

    method: str
    path: str
    status: int = 200
    """That of a call that has returned."""
    is_chosen: bool = False
    """Whether the program has chosen the path."""

    @classmethod
    def generated(cls, handler: BaseEndpoint[...]) -> Self:
        """Return the operation that `routes` gives to ``handler``."""
        method = "POST" if isinstance(handler, Endpoint) else "GET"
        return cls(method=method, path=f"/{handler.service}/{handler.cmd}")

    @classmethod
    def chosen(cls, text: str, handler: BaseEndpoint[...], status: int) -> Self:
        """Read a text such as ``"GET /tabs/{key}"``.

        Raises:
            ConfigError: it is malformed, or the method or the status does not suit ``handler``.
        """
        if (found := _FORM.fullmatch(str(text))) is None:
            allowed = "GET, POST, PUT, PATCH or DELETE, and a path without a query, such as 'GET /tabs/{key}'"
            raise ConfigError("route", text, allowed)
        operation = cls(method=found[1], path=found[2], status=status, is_chosen=True)
        operation._check_path()
        operation._check_convertors(handler)
        operation._check_handler(handler)
        return operation

    def __str__(self) -> str:
        return f"{self.method} {self.path}"

    @property
    def has_body(self) -> bool:
        """Whether the arguments outside the path come in a body, and not in the query."""
        return self.method in BODY_METHODS

    @property
    def parameters(self) -> list[str]:
        """The names in the braces of the path."""
        return [name for name, _ in PARAM_REGEX.findall(self.path)]

    def _check_path(self) -> None:
        literal = PARAM_REGEX.sub("_", self.path)
        if not {"{", "}"}.isdisjoint(literal) or _OF_OTHER_FRAMEWORKS.search(literal):
            raise ConfigError("route", str(self), "braces enclose the name of a parameter, as in {key}")
        names = self.parameters
        for name, convertor in PARAM_REGEX.findall(self.path):
            if names.count(name) > 1:
                raise ConfigError(str(self), f"{name} twice", "each parameter stands once in a path")
            if convertor and convertor[1:] not in CONVERTOR_TYPES:
                raise ConfigError(str(self), convertor[1:], f"a convertor of Starlette: {', '.join(CONVERTOR_TYPES)}")

    def _check_convertors(self, handler: BaseEndpoint[...]) -> None:
        """Refuse a convertor that would change a value. A key that is an integer or a UUID gets one spelling."""
        for name, convertor in PARAM_REGEX.findall(self.path):
            if name in handler.signature.fields and convertor in _CONVERTED:
                members = union_members(handler.signature.fields[name])
                is_exact = all(kind in (_CONVERTED[convertor], NoneType) for kind in members)
            else:
                is_exact = (name, convertor) != ("key", ":float")
            if not is_exact:
                allowed = f"it may change the value: write {{{name}}}, which is read exactly"
                raise ConfigError(str(self), f"{convertor} for a parameter of another type", allowed)

    def _check_handler(self, handler: BaseEndpoint[...]) -> None:
        if not isinstance(handler, Endpoint):
            if (self.method, self.status) != ("GET", 200):
                raise ConfigError(str(self), str(handler), "an event stream or a WebSocket takes GET, and no status")
            return
        if self.method == "GET" and not (handler.idempotent or handler.shared):
            allowed = "browsers and proxies repeat a GET. Use POST, or add idempotent=True if the handler only reads"
            raise ConfigError(str(self), str(handler), allowed)
        if self.status not in range(200, 300):
            raise ConfigError("status", self.status, "from 200 to 299")
        if self.status in EMPTY_STATUSES and handler.signature.result not in (None, type(None)):
            raise ConfigError("status", self.status, f"that answer has no body, so {handler} has to declare -> None")
