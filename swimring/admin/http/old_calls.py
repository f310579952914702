"""Finds the calls and web requests of a node that do not end. Its counts have only those that have ended.

A call without streams is *old* after `OLD` seconds, unless one of its tasks is in a `long_wait`: in ``changes()``, or
waiting for a lock or a workflow run.

A report looks at `MOST_EXAMINED` calls of each handler, whatever number is open. Those in a long wait then go to the
end of their queue, so that successive reports also find a hung call behind a thousand long polls. The web
requests without a status form one more such queue.
"""

from collections.abc import Iterator
from itertools import chain, islice
from types import FrameType
from typing import Final

import trio

from swimring._internal.await_frames import await_frames, is_long_wait
from swimring._internal.program_lines import innermost_line
from swimring.admin.inspection.node_reports import OldCallsRow, OldRequestRow
from swimring.observe.handler_stats import MAX_HANDLERS
from swimring.observe.web_traffic import WebTraffic, method_label, route_of
from swimring.rpc import IncomingCall
from swimring.rpc.workers.waiting_calls import HandlerName, WaitingCalls

from .traffic_rows import TrafficRows

OLD: Final = 30.0
MOST_EXAMINED: Final = 50
_MOST_TASKS: Final = 10
"""Tasks of one call that are examined."""
_WAITS_FOR_OTHERS: Final = (
    "swimring.calls.connections.",
    "swimring.calls.routing.",
    "swimring.calls.streams.",
    "starlette.requests",
    "litestar.connection.request",
)
"""The modules in which a web request waits for a call, which its own node judges, or for the rest of an upload."""


def find_old_calls(waiting: WaitingCalls[IncomingCall], traffic: TrafficRows) -> list[OldCallsRow]:
    """Return a row for each handler with old calls. `traffic` names the jobs."""
    now = trio.current_time()
    found: dict[HandlerName, list[tuple[IncomingCall, str | None]]] = {}
    for ns, cmd in list(islice(waiting.by_handler, MAX_HANDLERS)):
        for call, line in _examine(waiting, (ns, cmd), now):
            job = traffic.job_of(ns, cmd, call.key)
            found.setdefault((ns, cmd if job is None else job), []).append((call, line))
    rows = []
    for (ns, cmd), calls in found.items():
        # A call without a line may only wait for the turn of one that has a line.
        call, line = min(calls, key=lambda each: (each[1] is None, each[0].arrived))
        assert call.timing is not None
        phase = call.timing.phase
        rows.append(OldCallsRow(ns=ns, cmd=cmd, calls=len(calls), age=now - call.arrived, phase=phase, line=line))
    return rows


def _examine(
    waiting: WaitingCalls[IncomingCall], handler: HandlerName, now: float
) -> Iterator[tuple[IncomingCall, str | None]]:
    """Yield the old calls at the front of one queue, each with its line."""
    for call, task in waiting.first(handler, MOST_EXAMINED):
        if now - call.arrived < OLD:
            continue
        stacks = _stacks_of(task)
        is_forwarded = call.declare is None  # no handler was found here, and the owner reports the call
        if is_forwarded or any(is_long_wait(frame) for frame, _ in chain(*stacks)):
            waiting.move_to_end(handler, call)
        else:
            yield call, next(filter(None, map(innermost_line, stacks)), None)


def find_old_requests(traffic: WebTraffic) -> list[OldRequestRow]:
    """Return the old web requests at the front of their queue."""
    now = trio.current_time()
    queue = traffic.unanswered
    rows = []
    for number, (began, scope, task) in list(islice(queue.items(), MOST_EXAMINED)):
        if now - began < OLD:
            continue
        frames = list(chain(*_stacks_of(task)))  # middleware may run the route in a task below its own
        if any(is_long_wait(frame) or _waits_for_others(frame) for frame, _ in frames):
            queue[number] = queue.pop(number)
        else:
            method = method_label(scope["method"])
            line = innermost_line(frames)
            rows.append(OldRequestRow(method=method, route=str(route_of(scope)), age=now - began, line=line))
    return rows


def _waits_for_others(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith(_WAITS_FOR_OTHERS)


def _stacks_of(task: trio.lowlevel.Task) -> list[list[tuple[FrameType, int]]]:
    return [await_frames(each) for each in islice(_with_descendants(task), _MOST_TASKS)]


def _with_descendants(task: trio.lowlevel.Task) -> Iterator[trio.lowlevel.Task]:
    yield task
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from _with_descendants(child)
