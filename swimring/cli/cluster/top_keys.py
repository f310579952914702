"""``swimring top --keys``: the busiest and the largest keys of all nodes."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final

import anyio

from swimring._internal.commands import COMMANDS, TOP_KEYS
from swimring._internal.key_lines import key_to_json, key_to_line, to_key
from swimring.cli.common.client import ask_each
from swimring.cli.common.output import encodes_all, print_json, print_table, report
from swimring.errors import CallError, HandlerFailed, NoSuchHandler, SwimringError
from swimring.service import builtin_api

if TYPE_CHECKING:
    from collections.abc import Mapping

    from swimring.client import DirectMember, Mesh
    from swimring.swim import Member

_TOO_OLD: Final = f"top --keys needs swimring {COMMANDS['top_keys'].since}: update these nodes"
_MOST_NAMED: Final = 8


async def show_top_keys(mesh: Mesh, *, within: float, as_json: bool) -> None:
    """Print both lists, and on stderr one line for each reason why keys may be missing from them.

    Raises:
        SwimringError: no node has answered.
    """
    survey = _Survey(within)
    await ask_each(mesh, [member for member in mesh.members if member.status.active], survey.ask)
    notes = [f"{reason} ({_some_of(names)})" for reason, names in sorted(survey.gaps.items())]
    if notes and not survey.has_answer:
        raise SwimringError("; ".join(notes))
    lists = {"busiest": _rank(mesh, survey.rates, "rate"), "largest": _rank(mesh, survey.sizes, "bytes")}
    if as_json:
        document = {name: [row | {"key": key_to_json(row["key"])} for row in rows] for name, rows in lists.items()}
        print_json({**document, "notes": notes})
    else:
        rows = [_cells(row, f"{row['rate']:,.2f}") for row in lists["busiest"]]
        print_table(("service", "busiest keys", "calls/s", "owner"), rows, title="in the last minute", keep=4)
        rows = [_cells(row, f"{row['bytes']:,}") for row in lists["largest"]]
        print_table(("service", "largest keys", "bytes", "owner"), rows, title="encoded states", keep=4)
    for note in notes:
        report(note)


class _Survey:
    """The answers of all nodes, by service and key."""

    def __init__(self, within: float) -> None:
        self._within = within
        self.rates = defaultdict[tuple[str, bytes], float](float)
        self.sizes: dict[tuple[str, bytes], int] = {}
        self.gaps = defaultdict[str, set[str]](set)
        """The reasons why keys may be missing, each with the nodes or services that it concerns."""
        self.has_answer = False

    async def ask(self, member: Member, direct: DirectMember) -> None:
        """Ask one member about each of its services, since rights are given by service."""
        for service in member.metadata.services:
            try:
                with anyio.fail_after(self._within):
                    answer = await direct.call(builtin_api.top_keys, service)
            except HandlerFailed as error:  # such as the refusal by the node's access file
                self.gaps[error.message or error.type_name].add(member.name)
            except PermissionError as error:  # by the file of this client
                self.gaps[str(error)].add(member.name)
            except NoSuchHandler:
                self.gaps[_TOO_OLD].add(member.name)
                return
            except TimeoutError:
                self.gaps[f"no answer within {self._within:g} s"].add(member.name)
                return
            except CallError as error:
                self.gaps[f"no answer: {type(error).__name__}"].add(member.name)
                return
            else:
                self._add(member.name, service, answer)

    def _add(self, node: str, service: str, answer: builtin_api.TopKeys) -> None:
        self.has_answer = True
        for rate, key in answer.busiest or ():
            self.rates[service, key] += rate  # a key that has moved was called on two nodes
        for size, key in answer.largest:
            self.sizes[service, key] = size
        if answer.busiest is None:
            self.gaps["nodes without an admin port count no calls"].add(node)
        if answer.is_durable:
            self.gaps["durable keys are measured only while they are open, and without their records"].add(service)


def _rank(mesh: Mesh, values: Mapping[tuple[str, bytes], float], field: str) -> list[dict[str, Any]]:
    rows = []
    for (service, key), value in sorted(values.items(), key=lambda item: (-item[1], item[0]))[:TOP_KEYS]:
        ring = mesh.ring(service)
        owner = ring.lookup(key) if len(ring) else None
        rows.append({"service": service, "key": to_key(key), field: value, "owner": owner})
    return rows


def _cells(row: Mapping[str, Any], value: str) -> tuple[str, ...]:
    return row["service"], key_to_line(row["key"], only_ascii=not encodes_all()), value, row["owner"] or "-"


def _some_of(names: set[str]) -> str:
    named = ", ".join(sorted(names)[:_MOST_NAMED])
    return named if len(names) <= _MOST_NAMED else f"{named} and {len(names) - _MOST_NAMED} more"
