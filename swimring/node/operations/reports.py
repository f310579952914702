"""The report of one node about itself, as plain values for the dashboard, ``swimring top`` and ``swimring calls``.

A tool asks each node for its statistics. Every answer has the numbers of `describe_node`. The other parts cost more, so
the tool names those that it wants, and may pass a filter ``of``, such as ``{"ns": "shop", "key": "ada"}``. Each list
is cut at a fixed length, so that the report of a busy node stays small.

Tools of other releases read these maps, so a field is never renamed.

An *open* key is one that this node serves at the moment. A *tracked* key is one whose moves the program follows with
`Node.track`. A *hand-off* is the moving of a leaving node's keys to their next owners.
"""

import heapq
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from itertools import islice
from typing import Any, Final

import trio

from swimring._internal.commands import MOST_REPORTED, NAMESPACE
from swimring._internal.key_lines import key_to_json, to_key
from swimring.errors import StateUnavailable, SwimringError
from swimring.identity import Key
from swimring.ownership import HandOff, Ownership, WaitingLine
from swimring.ownership.commands.failing_work import FailingReminder, Queue
from swimring.placement import Tracking
from swimring.rpc import Pool, RunningCall
from swimring.service import SentCall, builtin_api
from swimring.swim import Suspicion

from .statistics import NodeStatistics

type Report = Callable[[Mapping[str, Any]], object]
"""Returns one part of a report as plain values. Its argument holds details of the request."""

MOST_KEYS: Final = 50
"""The most open keys in one report, and the most tracked keys."""
MOST_TURNS: Final = 10
_ROWS_WITHIN: Final = 1.0
"""Seconds that a report waits for the rows of a service. The dashboard waits twice as long for the report."""

# Names of parts. Their prefix keeps them apart from those that programs add.
TURNS: Final = "swimring.turns"
SENT_CALLS: Final = "swimring.sent_calls"
FAILING_WORK: Final = "swimring.failing_work"
COPY: Final = "swimring.copy"
CONNECTIONS: Final = "swimring.connections"


def describe_node(name: str, statistics: NodeStatistics, hand_off: HandOff, *, wall_ms: int) -> builtin_api.NodeReport:
    """Return the numbers that every report has."""
    return {
        "name": name,
        "version": statistics.version,
        "wall": wall_ms,
        "lag": statistics.lag,
        "health": statistics.gossip.health,
        "owned": dict(statistics.owned),
        "ring_version": statistics.ring_version,
        "connections": statistics.calls.connections,
        "streams": statistics.calls.streams,
        "blocked": statistics.calls.blocked,
        "calling": statistics.calls.calling,
        "handling": statistics.calls.handling,
        "handlers_in_flight": statistics.calls.for_services,
        "reminders_paused": statistics.ownership is not None and statistics.ownership.reminders_paused,
        "expected_members": statistics.expected_members,
        "certificate_end": statistics.certificate_end,
        "hand_off": {"total": hand_off.total, "left": hand_off.left},
        "gauges": {service: dict(gauges) for service, gauges in statistics.gauges.items()},
        "suspicions": _describe_suspicions(statistics.gossip.suspicions),
    }


def describe_ownership(ownership: Ownership, tracking: Tracking, *, service: str | None) -> dict[str, Any]:
    """Return the numbers about state on this node, and its open and tracked keys, of one service or of all."""
    numbers = asdict(ownership.statistics())
    of_queues = "waiting_records", "oldest_records", "oldest_paused_records"
    for only_for_metrics in "oldest_turns", "oldest_sent_calls", "hand_over_ratio", *of_queues:
        del numbers[only_for_metrics]
    return {
        **numbers,
        "tracked": len(tracking),
        "open": _some_keys(((lease.service, lease.key) for lease in ownership.open_keys()), service),
        "tracking": _some_keys(tracking.keys(), service),
    }


def describe_running(calls: Iterable[RunningCall], of: Mapping[str, Any]) -> list[builtin_api.CallRow]:
    """Return the first running calls that ``of`` selects. Internal calls are left out."""
    of_key = (call for call in calls if call.ns != NAMESPACE and _selects(of, call.ns, call.key))
    selected = [call for call in of_key if of.get("cmd") in (None, call.cmd)]
    most = of.get("of_each_handler")
    chosen = _first_of_each_handler(selected, most) if isinstance(most, int) else selected
    now = trio.current_time()
    rows = [_describe_call(call, now) for call in islice(chosen, MOST_REPORTED)]
    if rows:
        rows[-1]["unlisted_calls"] = len(selected) - len(rows)
    return rows


def _first_of_each_handler(calls: Iterable[RunningCall], most: int) -> Iterator[RunningCall]:
    """Keep the old streams of a key's many followers from hiding the call that holds its turn."""
    counts = Counter[str]()
    for call in calls:
        counts[call.cmd] += 1
        if counts[call.cmd] <= most:
            yield call


def describe_parked(ownership: Ownership, of: Mapping[str, Any], *, now: float) -> list[builtin_api.ParkedRow]:
    """Return the first reminders that ``of`` selects among the *parked* ones, which are held back after crashes.

    ``now`` is by the boot clock, as their due times are.
    """
    chosen = ((state_key, reminder) for state_key, reminder in ownership.parked_reminders() if _selects(of, *state_key))
    return [
        {
            "service": service,
            "key": key,
            "name": reminder.name,
            "id": reminder.id,
            "next_in": max(0.0, reminder.due - now) if reminder.will_run else None,
        }
        for (service, key), reminder in islice(chosen, MOST_REPORTED)
    ]


def describe_turns(ownership: Ownership, of: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the turns with the longest queues among those that ``of`` selects."""
    chosen = (turn for turn in ownership.held_turns() if _selects(of, turn.service, turn.key))
    return [
        {
            "ns": turn.service,
            "key": key_to_json(turn.key),
            "holder": turn.holder,
            "held": turn.seconds,
            "waiting": turn.waiting,
        }
        for turn in heapq.nlargest(MOST_TURNS, chosen, key=lambda turn: (turn.waiting, turn.seconds))
    ]


def describe_sent_calls(ownership: Ownership, of: Mapping[str, Any]) -> dict[str, Any]:
    """Return the lines of sent calls that ``of`` selects by their sender: first the full ones, then those that fail."""
    senders, lines = ownership.waiting_lines.find(partial(_selects, of))
    listed = _describe_lines(lines)
    return {
        "lines": listed,
        "unlisted_lines": len(lines) - len(listed),
        "unlisted_senders": senders - len({line.sender for line in lines}),
    }


def describe_failing_work(ownership: Ownership, of: Mapping[str, Any]) -> dict[str, Any]:
    """Return the failing reminders in the selected keys on this node, and the lines that `SENT_CALLS` lacks."""
    work = ownership.failing_work
    _, lines = ownership.waiting_lines.find(partial(_selects, of), owned=False)
    return {**_describe_work([*work.find(partial(_selects, of))], lines), "durable": work.services_with_rows}


async def describe_failing_rows(ownership: Ownership, services: list[object], key: object) -> dict[str, Any]:
    """Return the same for the due rows of ``services``, or for that of one ``key``, and which services were read."""
    wanted = _as_bytes(key)
    work = ownership.failing_work
    reminders: list[FailingReminder] = []
    lines: list[WaitingLine] = []
    read: dict[str, bool] = {}

    async def add_rows(service: str) -> None:
        with trio.move_on_after(_ROWS_WITHIN), suppress(StateUnavailable):
            copies, has_more = await work.read_rows(service, wanted if isinstance(wanted, bytes) else None)
            read[service] = not has_more
            for copy in copies:
                reminders.extend(work.of_row(copy))
                lines.extend(ownership.waiting_lines.lines_of(copy.state_key, copy.reminders))

    async with trio.open_nursery() as nursery:
        for service in work.services_with_rows:
            if service in services:
                nursery.start_soon(add_rows, service)
    return {**_describe_work(reminders, lines), "read": read}


def _describe_work(reminders: list[FailingReminder], lines: list[WaitingLine]) -> dict[str, Any]:
    listed = heapq.nlargest(MOST_REPORTED, reminders, key=lambda each: each.severity)
    return {
        "reminders": [_describe_failing(failing) for failing in listed],
        "unlisted_reminders": len(reminders) - len(listed),
        "lines": _describe_lines(lines),
    }


def _describe_failing(failing: FailingReminder) -> dict[str, Any]:
    service, key = failing.state_key
    reminder = failing.reminder
    return {
        "ns": service,
        "key": key_to_json(to_key(key)),
        "name": reminder.name,
        "id": reminder.id,
        "failures": reminder.failures,
        "error": reminder.error,
        "is_parked": reminder.is_parked,
        "queue": failing.queue and _describe_queue(failing.queue),
    }


def _describe_queue(queue: Queue) -> dict[str, Any]:
    return {
        "waiting": queue.stored.waiting,
        "age": queue.stored.age,
        "first": queue.stored.first,
        "last": queue.stored.last,
        "is_paused": queue.stored.status == "paused",
        "has_old_answer": queue.stored.has_old_answer,
        "running_for": queue.running_for,
        "has_consumer": queue.has_consumer,
    }


def _describe_lines(lines: list[WaitingLine]) -> list[dict[str, Any]]:
    listed = heapq.nlargest(MOST_REPORTED, lines, key=lambda line: (line.is_full, line.first.failures > 0, line.age))
    return [_describe_line(line) for line in listed]


def _describe_line(line: WaitingLine) -> dict[str, Any]:
    service, key = line.sender
    try:
        message = SentCall.load(line.first.data).message
        receiver = {"ns": message["ns"], "cmd": message.get("cmd", ""), "key": key_to_json(message["key"])}
    except SwimringError:  # the stored call is damaged, which is its error too
        receiver = None
    return {
        "ns": service,
        "key": key_to_json(to_key(key)),
        "receiver": receiver,
        "id": line.first.id,
        "calls": line.calls,
        "age": line.age,
        "failures": line.first.failures,
        "error": line.first.error,
        "is_full": line.is_full,
    }


def describe_copy(ownership: Ownership, of: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the copy of one key in the memory of this node, without its content; None if there is none."""
    key = _as_bytes(of.get("key"))
    copy = ownership.store.get((str(of.get("ns")), key)) if isinstance(key, bytes) else None
    if copy is None:
        return None
    fence, sequence = copy.last_write
    return {
        "write": f"{fence.number}.{sequence}",
        "bytes": len(copy.state),
        "replicas": copy.replicas,
        "is_deleted": copy.is_deleted,
    }


def describe_connections(pool: Pool, _of: Mapping[str, Any]) -> dict[str, Any]:
    """Count the connections and the tunnels for others. List some connections: tunnels first, then busy ones."""
    connections = pool.connections
    rows = []
    for connection in heapq.nlargest(
        MOST_REPORTED, connections, key=lambda each: (each.is_tunnelled, len(each.inbound) + len(each.outbound))
    ):
        statistics = connection.statistics()
        row = {
            "peer": connection.peer_name,
            "dialled": connection.dialled,
            "is_tunnelled": connection.is_tunnelled,
            "relay": connection.relay,
        }
        rows.append(row | {name: getattr(statistics, name) for name in ("calling", "handling", "streams", "blocked")})
    return {"count": len(connections), "relaying": pool.statistics().relaying, "rows": rows}


def _selects(of: Mapping[str, Any], service: str, key: Key | None) -> bool:
    """Return whether the filters ``ns`` and ``key`` let a row pass. A filter that is missing lets all pass."""
    if of.get("ns") not in (None, service):
        return False
    wanted = of.get("key")
    return wanted is None or _as_bytes(wanted) == _as_bytes(key)


def _as_bytes(key: object) -> object:
    """Return a key in a form for comparisons: a text is the same key as its bytes."""
    return key.encode() if isinstance(key, str) else key


def _some_keys(keys: Iterable[tuple[str, bytes]], service: str | None) -> list[list[object]]:
    chosen = (state_key for state_key in keys if service in {None, state_key[0]})
    return [list(state_key) for state_key in islice(chosen, MOST_KEYS)]


def _describe_suspicions(suspicions: Iterable[Suspicion]) -> list[dict[str, Any]]:
    now = trio.current_time()
    return [
        {
            "suspect": suspicion.suspect.name,
            "accusers": sorted(suspicion.accusers),
            "left": max(0.0, suspicion.deadline - now),
            "lasts": suspicion.deadline - suspicion.started,
        }
        for suspicion in suspicions
    ][:MOST_REPORTED]


def _describe_call(call: RunningCall, now: float) -> builtin_api.CallRow:
    return {
        "ns": call.ns,
        "cmd": call.cmd,
        "key": call.key,
        "peer": call.peer,
        "since": now - call.began,
        "left": None if call.deadline == math.inf else call.deadline - now,
        "has_caller": call.has_caller,
        "where": list(call.where),
        "children": [{"name": child.name, "where": list(child.where), "depth": child.depth} for child in call.children],
        "unlisted_children": call.unlisted_children,
    }
