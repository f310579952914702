"""``swimring tail``: prints a line whenever a member joins, fails, leaves or changes what it serves.

A client gets no events, only the newest list of members. So `diff_members` compares each list with the one before it.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from swimring._internal.control_characters import escape_line
from swimring.admin.options.client_options import DEFAULT_CLIENT, AsJson, ClientOptions
from swimring.cli.common.output import (
    print_json,
    print_text,
)
lazy from swimring.builtin import describe, describe_key_change, describe_status_change, describe_withdrawals
lazy from swimring.cli.common.client import run_with_client
lazy from swimring.client import Mesh
lazy from swimring.swim import Member


def tail(*, client: ClientOptions = DEFAULT_CLIENT, as_json: AsJson = False) -> None:
    """Print a line for each change of a member, until Ctrl-C."""

    async def show(mesh: Mesh) -> None:
        seen: tuple[Member, ...] = mesh.members
        if not as_json:
            names = ", ".join(member.name for member in seen if member.status.active)
            print_text(f"{_clock()} cluster {mesh.cluster} with {names}", wrap=True)
        while True:
            before = seen
            seen = await mesh.wait_changed(seen)
            for change in diff_members(before, seen):
                if as_json:
                    at = datetime.now(tz=UTC).isoformat(timespec="milliseconds")
                    print_json({"ts": at, "event": change.kind, "member": change.subject, "text": change.text})
                else:
                    print_text(f"{_clock()} {change.kind:9} {escape_line(change.text)}", wrap=True)

    run_with_client(show, client, endless=True)


def _clock() -> str:
    return datetime.now(tz=UTC).astimezone().strftime("%H:%M:%S")


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberChange:
    """One change.

    Attributes:
        kind: join, suspect, refute, dead, left, forgotten, restart, cordon, drain, uncordon, share, withdraw, return,
            update.
        subject: the name of the member.
        text: a sentence for people.
    """

    kind: str
    subject: str
    text: str


def diff_members(before: Iterable[Member], after: Iterable[Member]) -> list[MemberChange]:
    """Return the changes between two lists of members, which are matched by name."""
    old, new = ({member.name: member for member in members} for members in (before, after))
    changes = [
        change for name, member in new.items() if old.get(name) != member for change in _changes(old.get(name), member)
    ]
    removed = [
        MemberChange(kind="forgotten", subject=name, text=f"{name} is forgotten") for name in sorted(old.keys() - new)
    ]
    return changes + removed


def _changes(before: Member | None, member: Member) -> Iterator[MemberChange]:
    new = describe(member)
    old: Mapping[str, Any] = {} if before is None else describe(before)
    status = new["status"]
    name = member.name
    if status != old.get("status"):
        kind, text = describe_status_change(old.get("status"), status)
        yield MemberChange(kind=kind, subject=name, text=f"{name} {text}")
    elif new["generation"] != old["generation"]:
        yield MemberChange(kind="restart", subject=name, text=f"{name} was restarted")
    if not old or not member.status.active:
        return
    if new["takes"] != old["takes"]:
        kind, text = describe_key_change(old["takes"], new["takes"])
        yield MemberChange(kind=kind, subject=name, text=f"{name} {text}")
    for kind, text in describe_withdrawals(old, new):
        yield MemberChange(kind=kind, subject=name, text=f"{name} {text}")
    updates = [f"{field} {new[field]}" for field in ("address", "weight", "zone") if new[field] != old[field]]
    if {*new["services"], *new["withdrawn"]} != {*old["services"], *old["withdrawn"]}:
        updates.append(f"services {new['services']}")
    if updates:
        yield MemberChange(kind="update", subject=name, text=f"{name} has {', '.join(updates)} now")
