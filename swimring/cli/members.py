"""``swimring members`` and ``lookup``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Final

from cyclopts import Parameter

from swimring.admin.options.client_options import DEFAULT_CLIENT, AsJson, ClientOptions
from swimring.builtin import NAMESPACE, describe
from swimring.swim import Status

from .client import run_with_client
from .completers import ServiceOption
from .output import TableView, format_duration, open_live_tables, print_json, print_table, print_text

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from swimring.client import Mesh

_COLUMNS: Final = ("name", "address", "status", "services", "weight", "takes", "zone")
_ACTIVE: Final = {status.word for status in Status if status.active}
_KEPT: Final = 3
"""Columns that a narrow terminal shows, too."""


def members(
    *,
    watch: Annotated[bool, Parameter(negative="", help="Print the members after each change, until Ctrl-C.")] = False,
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,
) -> None:
    """Print the members."""
    if watch:
        _watch_members(client, as_json=as_json)
        return

    async def show(mesh: Mesh) -> None:
        found = await mesh.request({"ns": NAMESPACE, "cmd": "members"}, idempotent=True)
        if as_json:
            print_json(found)
        else:
            rows = [(*row, format_duration(one["lag"])) for row, one in zip(member_rows(found), found, strict=True)]
            print_table((*_COLUMNS, "lag"), rows, title=f"cluster {mesh.cluster}", keep=_KEPT)

    run_with_client(show, client)


def _watch_members(client: ClientOptions, *, as_json: bool) -> None:
    async def show(mesh: Mesh) -> None:
        seen = mesh.members
        with open_live_tables(as_json=as_json) as update:
            while True:
                found = [describe(member) for member in seen]
                update([TableView(_COLUMNS, member_rows(found), f"cluster {mesh.cluster}", _KEPT)], found)
                seen = await mesh.wait_changed(seen)

    run_with_client(show, client, endless=True)


def member_rows(members: Sequence[Mapping[str, Any]]) -> list[tuple[str, ...]]:
    """Return a row of `_COLUMNS` for each member. One that is dead or has left takes no keys."""
    return [
        (
            one["name"], one["address"], one["status"], _services(one), str(one["weight"]),
            one["takes"] if one["status"] in _ACTIVE else "-", one["zone"],
        )
        for one in members
    ]  # fmt: skip


def _services(member: Mapping[str, Any]) -> str:
    withdrawn = member.get("withdrawn", ())  # a node of an earlier release does not report it
    return ", ".join([*member["services"], *(f"{name} (withdrawn)" for name in withdrawn)])


def lookup(
    key: Annotated[str, Parameter(help="The key.")],
    /,
    *,
    service: ServiceOption = None,
    replicas: Annotated[int, Parameter(help="Number of replicas to show.")] = 1,
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,
) -> None:
    """Print the owner and the replicas of `key`."""

    async def show(mesh: Mesh) -> None:
        owner = mesh.lookup(key, service)
        others = mesh.replicas(key, replicas, service)
        if as_json:
            print_json({"key": key, "owner": describe(owner), "replicas": [describe(other) for other in others]})
        else:
            names = f" (replicas: {', '.join(other.name for other in others)})" if others else ""
            print_text(f"{owner.name} at {owner.address}{names}")

    run_with_client(show, client, service=service)
