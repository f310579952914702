"""Describes the error responses of a handler's route for the OpenAPI document.

An error response has one of two forms. A `CallProblem` (``application/problem+json``) reports a call that has failed. A
`Refusal` (``application/json``) comes from FastAPI, or from a dependency such as a login, which may use any status. A
service can also declare its own error classes, and each of those gets a schema with its arguments.

Client generators such as openapi-python-client read only the first media type of a status, and parse every answer by
its schema. So ``application/json`` comes first, and allows each form that the status can have.
"""

import re
from typing import Any, Final, Union

from swimring.codec import JsonSchema, Schemas
from swimring.service import BaseEndpoint

from .json_types import documented_as
from .problems import MEDIA_TYPE, CallProblem, Refusal, status_of_declared

_OF_CALLS: Final = {
    400: "The request is wrong, or the handler raised `ValueError`.",
    401: "The client is not signed in.",
    403: "The client or its site may not make this call, or the handler raised `PermissionError`.",
    404: "The handler raised `FileNotFoundError`, or there is no such key or run of a workflow.",
    409: "The handler raised an error that its service declares, or `FileExistsError`.",
    413: "The body, or the state that the call would store, is larger than its limit.",
    415: "The body is not JSON.",
    422: "Fields are missing, unknown or wrong.",
    429: "The service is overloaded, or a limit is reached. See `Retry-After`.",
    500: "The handler failed.",
    502: "The node of the handler was lost.",
    503: "No node takes this call at the moment. See `Retry-After`.",
    504: "No answer came in time.",
}
_OF_STREAMS: Final = {status: _OF_CALLS[status] for status in (401, 422)} | {
    403: "The client or its site may not make this call."
}
"""The statuses of a handler that yields items. If its call fails, the error is an event in a response with 200."""
_ONLY_REFUSALS: Final = frozenset({401, 415, 422})
"""The statuses that are sent only before a call is made, and so have no `CallProblem`."""


def error_responses(endpoint: BaseEndpoint[...]) -> dict[int | str, dict[str, Any]]:
    """Return the argument ``responses`` of FastAPI for the route of ``endpoint``."""
    schemas = Schemas(web=True)
    by_status = {} if endpoint.has_items else _declared_problems(endpoint, schemas)
    declared = {name: schema for found in by_status.values() for name, schema in found.items()}
    responses: dict[int | str, dict[str, Any]] = {}
    for status, description in (_OF_STREAMS if endpoint.has_items else _OF_CALLS).items():
        problems = [] if status in _ONLY_REFUSALS else [*by_status.get(status, ()), CallProblem.__name__]
        responses[status] = {"description": description, "content": _content(problems)}
    # FastAPI puts a schema among the components only if it is the model of a status. It adds the model to the media
    # type of the route, which for a call with one result is JSON.
    definitions = schemas.definitions | declared
    models = [documented_as({"$ref": f"#/$defs/{name}"}, definitions) for name in declared]
    responses["default"] = {
        "description": "Any other refusal of the program.",
        "model": Union[*models, CallProblem, Refusal],
        "content": _content([CallProblem.__name__]) | ({} if endpoint.has_items else {"application/json": {}}),
    }
    return responses


def _declared_problems(endpoint: BaseEndpoint[...], schemas: Schemas) -> dict[int, dict[str, JsonSchema]]:
    """Return the schema of the `CallProblem` of each declared error, by its status and its name in the document."""
    found: dict[int, dict[str, JsonSchema]] = {}
    errors = endpoint.errors
    for kind, (name, content) in zip(errors.declared, errors.describe_all(schemas).items(), strict=True):
        members = {
            "title": {"type": "string", "const": name.rpartition(".")[2]},
            "status": {"type": "integer"},
            "detail": {"type": "string"},
            "code": {"type": "string"},
            "maybe_executed": {"type": "boolean"},
            "error": content,
        }
        in_document = re.sub(r"\W", "_", f"{endpoint.service}_{name}_problem", flags=re.ASCII)
        schema: JsonSchema = {"type": "object", "properties": members, "required": [*members]}
        found.setdefault(status_of_declared(kind), {})[in_document] = schema
    return found


def _content(problems: list[str]) -> dict[str, Any]:
    """Return the schemas of one status by media type.

    ``problems`` names the kinds of `CallProblem` that it can have.
    """
    content = {"application/json": _any_of([*problems, Refusal.__name__])}
    return content | {MEDIA_TYPE: _any_of(problems)} if problems else content


def _any_of(names: list[str]) -> dict[str, Any]:
    references = [{"$ref": f"#/components/schemas/{name}"} for name in names]
    return {"schema": references[0] if len(references) == 1 else {"anyOf": references}}
