"""``swimring state find``: searches the durable keys of a service by the fields that it has indexed with ``find_by``.

    swimring state find orders status=open --order -created

The command line has only texts, and does not know the types of the fields. So it first asks a node to turn the search
into a range of one index, and then reads that range page by page.
"""

import json
from typing import Annotated, Any

from cyclopts import Parameter

from swimring.admin.inspection.state_file import UNREADABLE, StateLine, to_document
from swimring.admin.options.client_options import DEFAULT_CLIENT, AsJson, ClientOptions
from swimring.cli.common.client import run_with_client
from swimring.cli.common.completers import ServiceName
from swimring.cli.common.key_lines import key_to_line
from swimring.cli.common.output import print_json, print_text, report
from swimring.cli.entrypoint import FAILED
from swimring.client import Mesh
from swimring.errors import ConfigError, InvalidRequest
from swimring.service import builtin_api, read_range
from swimring.state import Span
from swimring.storage import PAGE_ROWS

from .state_client import StateClient


def find(
    service: ServiceName,
    /,
    *where: Annotated[str, Parameter(help="FIELD=VALUE for the leading fields of an index.")],
    order: Annotated[
        str, Parameter(allow_leading_hyphen=True, help="The next field of that index; -FIELD descends.")
    ] = "",
    start: Annotated[str | None, Parameter(help="The least value of the field of --order.")] = None,
    stop: Annotated[str | None, Parameter(help="The first value of that field that is left out.")] = None,
    limit: Annotated[int, Parameter(help="The most keys to print.")] = 100,
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,
) -> int:
    """Print the durable keys that an index has for some values, with their states. Return the exit status.

    Raises:
        ConfigError: no index begins with these fields, or a value does not fit its field.
    """
    values = dict(condition.split("=", 1) for condition in where if "=" in condition)
    if len(values) < len(where):
        raise ConfigError("where", " ".join(where), "FIELD=VALUE, each field once")
    if limit < 1:
        raise ConfigError("limit", limit, "at least 1")
    damaged: list[bytes] = []

    async def search(mesh: Mesh) -> None:
        ask = StateClient(mesh, within=client.within)
        try:
            plan = await builtin_api.send(
                ask, builtin_api.plan_search, service, where=values, order=order, start=start, stop=stop
            )
        except InvalidRequest as error:
            raise ConfigError("search", " ".join([*where, order]).strip(), error.reason) from error
        documents: list[dict[str, Any]] = []
        left = limit
        after = None
        while left:
            span = Span(first=plan.first, end=plan.end, limit=min(left, PAGE_ROWS), reverse=order.startswith("-"))
            states, after = await read_range(lambda message, **_: ask(message), service, plan.name, span, after=after)
            for key, state in states.items():
                document = to_document(StateLine(key=key, state=state, reminders=[]))
                if not state or UNREADABLE in document:
                    damaged.append(key)
                elif as_json:
                    documents.append(document)
                else:
                    print_text(json.dumps(document))
            left = 0 if after is None else left - len(states)
        if as_json:
            print_json(documents)
        if after is not None:
            report(f"more keys may follow these {limit:,}: raise --limit")

    run_with_client(search, client, service=service, endless=True)
    return _report_damaged(damaged)


def _report_damaged(keys: list[bytes]) -> int:
    for key in keys:
        report(f"swimring: key {key_to_line(key)} is left out: its row is damaged, or of a later release")
    return FAILED if keys else 0
