"""Adds to a node's report what the observers of its admin port have counted, for the dashboards of all nodes."""

import heapq
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import asdict
from typing import Any, Final

import trio

from swimring._internal.commands import BUSIEST_KEYS, TOP_KEYS, is_own_call
from swimring._internal.program_lines import sendable
from swimring.admin.inspection.node_reports import (
    CAUSES,
    CONDITION,
    DELAYS,
    EVENTS,
    FAILING,
    OLD_CALLS,
    WEB,
    Condition,
    FullStreamsRow,
    RouteRow,
    Web,
)
from swimring.net.listener import has_lacked_descriptors
from swimring.node import Node, wiring_of
from swimring.node.watches.loop_watch import BLOCKED, blocking_handler
from swimring.observe import Traffic, Trips
from swimring.observe.web_traffic import WebTraffic
from swimring.ring import CIRCLE

from .old_calls import find_old_calls, find_old_requests
from .recent_calls import MINUTE, RECENT_CALLS, RecentCalls
from .recent_events import RecentEvents
from .report_sums import MOST_LOAD_ROWS, SERVER_ERROR
from .traffic_rows import TrafficRows
from .workflow_report import FAILED_RUNS, report_failed_runs

MOST_HANDLERS: Final = 50
"""Handlers in the report of one node: those that fail, and then the busiest."""
MOST_ROUTES: Final = 50
"""The same for the routes of its web program."""
MOST_TRIPS: Final = 64
"""Round-trip times in the report of one node."""
MOST_FULL_CONNECTIONS: Final = 3
"""Connections without free streams in the report of one node. Each takes a look at all its calls."""
BUSIEST: Final = 8
"""Keys of a range that are listed by name."""


def add_reports(node: Node, traffic: TrafficRows, trips: Trips) -> None:
    """Add the parts for the tables of the dashboard and of ``swimring top``."""
    node.add_report("traffic", lambda _query: _handler_rows(traffic))
    node.add_report("callers", lambda _query: _caller_rows(traffic))
    node.add_report("load", lambda _query: _plain(traffic.load()[:MOST_LOAD_ROWS]))
    node.add_report("trips", lambda _query: dict(list(trips.seconds().items())[:MOST_TRIPS]))
    node.add_report("resident_bytes", lambda _query: node.host.memory()[0])
    node.add_report("keys", lambda query: _key_report(node, traffic, query))
    node.add_report(BUSIEST_KEYS, lambda query: _busiest_keys(traffic, str(query.get("service"))))


def add_evidence(node: Node, traffic: TrafficRows, calls: RecentCalls, events: RecentEvents, web: WebTraffic) -> None:
    """Add the parts for findings, and for the views that explain them."""
    wiring = wiring_of(node)
    pool = wiring.get_serving().pool
    node.add_report(BLOCKED, lambda _query: blocking_handler())
    node.add_report(CAUSES, lambda _query: _plain(calls.causes()))
    node.add_report(CONDITION, lambda _query: asdict(_condition(node)))
    node.add_report(DELAYS, lambda _query: _plain(calls.delays(wiring.late_between)))
    node.add_report(EVENTS, lambda _query: _plain(events.rows()))
    node.add_report(FAILED_RUNS, lambda query: report_failed_runs(node, query))
    node.add_report(FAILING, lambda _query: _plain(calls.failing()))
    node.add_report(OLD_CALLS, lambda _query: _plain(find_old_calls(pool.workers.waiting, traffic)))
    node.add_report(RECENT_CALLS, calls.report_calls)
    node.add_report(WEB, lambda _query: asdict(_web(web)))


def _plain(rows: Iterable[Any]) -> list[dict[str, Any]]:
    return [asdict(row) for row in rows]


def _handler_rows(traffic: TrafficRows) -> list[dict[str, Any]]:
    busiest = traffic.handlers()
    chosen = sorted(busiest, key=lambda row: not (row.faults or row.unclear))[:MOST_HANDLERS]
    return [
        {
            **asdict(row),
            "history": list(row.history),
            "buckets": [[number, count] for number, count in row.buckets.items()],
            "awaited": traffic.is_awaited(row.ns, row.cmd),
            "error_classes": traffic.error_classes(row.ns, row.cmd),
        }
        for row in sorted(chosen, key=lambda row: -row.handled)
    ]


def _caller_rows(traffic: TrafficRows) -> list[dict[str, Any]]:
    return [{**asdict(row), "cut": traffic.cut_streams(row.caller, row.ns, row.cmd)} for row in traffic.callers()]


def _condition(node: Node) -> Condition:
    wiring = wiring_of(node)
    now = trio.current_time()
    return Condition(
        late_seconds=wiring.late_between(now - MINUTE, now),
        hand_over_ratio=wiring.ownership.statistics().hand_over_ratio,
        is_hand_off_overdue=node.serving_state.overdue,
        is_on_shared_ports=wiring.is_on_shared_ports,
        lacks_descriptors=not node.host.is_simulated and has_lacked_descriptors(since=now - MINUTE),
        full_streams=_full_streams(node, since=now - MINUTE),
    )


def _full_streams(node: Node, *, since: float) -> list[FullStreamsRow]:
    connections = (connection for transport in wiring_of(node).transports for connection in transport.connections)
    full = [connection for connection in connections if connection.outbound.lacked_slots_at > since]
    rows = []
    for connection in full[:MOST_FULL_CONNECTIONS]:
        slots = Counter[str]()
        for calls in connection.outbound, connection.inbound:
            for call in calls:
                if not is_own_call(call.ns, call.cmd):
                    slots[f"{call.ns} {call.cmd}"] += 1 + len(call.streams)
        handler = sendable(max(slots, key=slots.__getitem__)) if slots else None
        rows.append(FullStreamsRow(peer=connection.peer_name.removesuffix(".here"), handler=handler))
    return rows


def _web(traffic: WebTraffic) -> Web:
    now = trio.current_time()
    rates = traffic.rates(now)
    rows = [
        RouteRow(
            method=method,
            route=route,
            status=status,
            requests=buckets.total(),
            rate=rates.get((method, route, status), 0.0),
            buckets=list(buckets.items()),
        )
        for (method, route, status), buckets in traffic.last_minute(now).items()
    ]
    rows.sort(key=lambda row: (row.status < SERVER_ERROR, -row.requests))
    chosen = list(dict.fromkeys((row.method, row.route) for row in rows))[:MOST_ROUTES]
    return Web(
        routes=[row for row in rows if (row.method, row.route) in chosen],
        websockets=traffic.websockets,
        old=find_old_requests(traffic),
    )


def _busiest_keys(traffic: Traffic, service: str) -> list[tuple[float, bytes]]:
    """Return the highest rates with their keys. A text is the same key as its bytes."""
    rates: dict[bytes, float] = {}
    for key, rate in traffic.keys(service).items():
        raw = key.encode() if isinstance(key, str) else key
        rates[raw] = rates.get(raw, 0.0) + rate
    return heapq.nlargest(TOP_KEYS, ((rate, key) for key, rate in rates.items()))


def _key_report(node: Node, traffic: Traffic, query: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of `node` that were called in the last minute and lie between two fractions of the circle."""
    service = str(query.get("service", ""))
    start = float(query.get("start", 0.0))
    end = float(query.get("end", 1.0))
    ring = node.ring(service)
    rates = {
        key: rate
        for key, rate in traffic.keys(service).items()
        if start <= ring.position(key) / CIRCLE < end and ring.lookup(key) == node.name
    }
    busiest = sorted(rates.items(), key=lambda item: -item[1])[:BUSIEST]
    return {"keys": len(rates), "rate": sum(rates.values()), "busiest": [[key, rate] for key, rate in busiest]}
