"""``swimring trace``: shows the calls for one key as they happen, with their outcomes and durations.

The command looks up the owner of the key, connects to that node, and opens a stream on which it reports each call of
the key that ends. After the given time it prints a summary. If the key moves meanwhile, the command does not follow it.
"""

import math
from collections.abc import (
    AsyncIterator,
    Sequence,
)
from typing import Annotated, Any, Final

import anyio
from cyclopts import Parameter

from swimring._internal.control_characters import escape_line
from swimring.admin.options.client_options import DEFAULT_CLIENT, AsJson, ClientOptions
from swimring.admin.options.quantities import Duration, check_above_zero
from swimring.cli.common.client import check_service_named, only, open_client
from swimring.cli.common.completers import ServiceOption
from swimring.cli.common.key_lines import read_key
from swimring.cli.common.output import print_json, print_text
from swimring.client import DirectMember
from swimring.service import Request, Service
from swimring.swim import Member

SUMMED: Final = 100_000
"""Calls in the summary: the last ones."""

_remote: Final = Service("monitoring")


@_remote.on("calls", idempotent=True)
async def _calls(request: Request, *, of: str | bytes, service: str = "") -> AsyncIterator[dict[str, Any]]:  # noqa: ARG001
    """Declare the signature of the built-in handler that the owner runs."""
    raise NotImplementedError
    yield {}


def trace(
    key: Annotated[str, Parameter(help="The key, as `state list` prints it.")],
    /,
    *,
    duration: Annotated[Duration[float], Parameter(name="--for", help="Duration, such as 30s or 2m.")] = 30.0,
    service: ServiceOption = None,
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,
) -> None:
    """Print each call for `key` when it ends on its owner, and then a summary."""
    client.check()
    seconds = check_above_zero(duration, setting="for")
    named = read_key(key)

    async def run() -> None:
        async with open_client(client) as mesh:
            check_service_named(mesh, service)
            owner = mesh.lookup(named, service)
            cluster = mesh.cluster
        async with open_client(client, owner, cluster=cluster) as mesh:
            if not as_json:
                print_text(f"{key} is on {owner.name} at {owner.address}; its calls for {seconds:g} s:")
            calls = await _print_calls(only(owner, mesh), named, service or "", seconds, as_json=as_json)
        if not as_json:
            print_text(_summary(calls, owner, seconds))

    anyio.run(run)


async def _print_calls(
    owner: DirectMember, key: str | bytes, service: str, seconds: float, *, as_json: bool
) -> Sequence[dict[str, Any]]:
    """Print the calls of the next seconds, and return the last `SUMMED` of them."""
    ended: list[dict[str, Any]] = []
    with anyio.move_on_after(seconds):
        async with owner.open(_calls, of=key, service=service) as calls:
            async for call in calls:
                ended.append(call)
                del ended[:-SUMMED]
                if as_json:
                    print_json(call)
                else:
                    print_text(_line(call))
    return ended


def _duration(call: dict[str, Any]) -> float:
    """Return the seconds since the call arrived. For a call without phases, those since its handler began."""
    return float(sum(call["phases"].values()) or call["seconds"])


def _line(call: dict[str, Any]) -> str:
    text = f"{call['outcome']:<12} {call['service']}:{call['cmd']} from {call['peer']}"
    phases = [f"{name} {seconds * 1000:.2f}" for name, seconds in call["phases"].items() if seconds]
    if phases:
        text += f"  ({_duration(call) * 1000:.2f} ms in all: {', '.join(phases)})"
    return f"{call['seconds'] * 1000:8.2f} ms  {escape_line(text)}"


def _summary(calls: Sequence[dict[str, Any]], owner: Member, seconds: float) -> str:
    if not calls:
        return f"none on {owner.name} in {seconds:g} s"
    durations = sorted(map(_duration, calls))
    # Each item has the number of calls that the node has left out so far.
    missed = calls[-1]["missed"]
    succeeded = sum(call["outcome"] == "ok" for call in calls)
    median, p99 = (1000 * durations[math.ceil(share * len(durations)) - 1] for share in (0.5, 0.99))
    more = f"; {missed} more were too many to print" if missed else ""
    return f"{len(calls)} calls, {succeeded} ok; half within {median:.2f} ms, 99 in 100 within {p99:.2f} ms{more}"
