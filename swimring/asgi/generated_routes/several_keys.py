"""Keeps a dependency from checking one of several keys, while an event stream follows all of them.

Of ``?key=bob&key=ada``, Starlette's ``query_params["key"]`` is only the last value, and so is a parameter ``key: str``.
The request of a generated route answers both with a 422. A copy of the whole query, as for a log, gets the list.
"""

from functools import cached_property
from typing import Any, Final

from fastapi.exceptions import RequestValidationError
from starlette.datastructures import QueryParams

from .handler_fields import mistake
from .json_types import ExactRequest

_ONE_KEY: Final = (
    "a dependency of this route takes one key: make a request for each. "
    "To allow several, the dependency must declare `key: Annotated[list[str], Query()]`"
)


class AllKeysRequest(ExactRequest):
    """A request whose query never shows one key in the place of several."""

    @cached_property
    def query_params(self) -> QueryParams:
        """The fields of the URL."""
        query = QueryParams(self.scope["query_string"])
        return _SeveralKeys(query) if len(set(query.getlist("key"))) > 1 else query


class _Listed(str):
    """A name that the query itself has listed. ``dict(query)`` looks each one up."""

    __slots__ = ()


class _SeveralKeys(QueryParams):
    def __init__(self, query: QueryParams) -> None:
        super().__init__(query)
        self._dict["key"] = self.getlist("key")  # type: ignore[assignment]  # no check takes it for one key

    def keys(self) -> Any:
        return dict.fromkeys(map(_Listed, super().keys())).keys()

    def __getitem__(self, name: str) -> str:
        if name == "key" and type(name) is not _Listed:
            raise RequestValidationError([mistake("query", name, _ONE_KEY)])
        return super().__getitem__(name)
