"""Tells programs and operators how far queues lag: `TypedCaller.backlogs`, ``swimring state due`` and the dashboard.

    async for backlog in node.backlogs(letters, prefix="acme/"):
        print(backlog.key, backlog.count, backlog.age, backlog.status)

Each commit of a key with waiting records stores its consumer's reminder, which has copies of the cursor and of the last
id. So the key's row alone shows the backlog, and no key is opened. Each database has an index by key of the rows with
a reminder, so the rows of idle keys are never read.
"""

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from operator import methodcaller
from typing import Final

import trio

from swimring._internal.version import PROTOCOL_19
from swimring.errors import InvalidRequest, LocalProtocolError, StateUnavailable
from swimring.ownership.durable.announcement import Announcement
from swimring.ownership.durable.operator_reads import OperatorReads
from swimring.ownership.durable.row_content import read_content
from swimring.ownership.leases.context import Context
from swimring.ownership.peers.client import ask_any
from swimring.ownership.peers.messages import fields_of
from swimring.service import KeyedStates, Request, builtin_api
from swimring.state import StoredReminder
from swimring.state.consumers import Progress, is_paused, progress_of
from swimring.storage import PAGE_ROWS, Due

_ROWS_PER_STEP: Final = 256
_PAGE_BYTES: Final = 256 * 1024
"""An answer ends with the key whose queues reach this sum, so it fits into a message."""
_QUEUE_BYTES: Final = 64
"""About the bytes of a queue in an answer, without its key and its name."""


def read_queue(key: bytes, reminder: StoredReminder, *, now: float, wall_ms: int) -> builtin_api.StoredQueue | None:
    """Return the queue that a reminder stands for; None for any other reminder. ``now`` is by the boot clock."""
    progress = progress_of(reminder)
    if progress is None:
        return None
    status = _status_of(reminder, progress, now=now)
    has_next_attempt = status != "paused" and reminder.will_run
    return builtin_api.StoredQueue(
        key=key,
        name=reminder.name,
        waiting=progress.waiting,
        age=progress.age(wall_ms),
        status=status,
        next_in=max(0.0, reminder.due - now) if has_next_attempt else None,
        first=progress.first_tried,
        last=progress.last_tried,
        has_old_answer=progress.has_old_answer,
    )


def _status_of(reminder: StoredReminder, progress: Progress, *, now: float) -> builtin_api.QueueStatus:
    if is_paused(reminder, now=now):
        return "paused"
    if reminder.is_parked:
        return "parked"
    if reminder.due <= now:
        return "due"
    if progress.is_deferred:
        return "later"
    return "retry" if reminder.is_failing else "due"  # the database rounds times, so one may lie just ahead


class QueueListing:
    """Answers the command ``list_queues``."""

    def __init__(
        self, context: Context, states: Mapping[str, KeyedStates], rows_of: Callable[[str], OperatorReads | None]
    ) -> None:
        """``rows_of`` returns the reader for the rows of a service; None if the service has no durable keys here."""
        self._context = context
        self._states = states
        self._rows_of = rows_of

    async def list_queues(
        self,
        request: Request,
        service: str,
        *,
        name: str | None = None,
        prefix: bytes = b"",
        after: bytes | None = None,
        limit: int = PAGE_ROWS,
    ) -> builtin_api.QueuePage:
        """Return the queues in the next ``limit`` rows with stored work; without a ``name``, those of any records."""
        if not 0 < limit <= PAGE_ROWS:
            raise InvalidRequest(f"a limit from 1 to {PAGE_ROWS}")
        rows = self._rows_of(service)
        if rows is None:
            fields = fields_of(request)
            pass_on = self._context.peers.pass_on
            return await ask_any(self._readers(service), lambda name: pass_on(name, builtin_api.list_queues, fields))
        declared = sorted({name for owned in self._states.get(service, ()) for name in owned._consumed})  # noqa: SLF001
        if name is None and not declared:  # spares a service without queues the scan of all its reminders
            return builtin_api.QueuePage([], None, declared)
        with_work = Due(within=math.inf)
        scan = methodcaller("scan", service, with_work, prefix=prefix, after=after, limit=limit, contents=True)
        page, warning = await rows.run(scan)
        now, wall_ms = self._context.boot_time(), self._context.wall_ms()
        queues: list[builtin_api.StoredQueue] = []
        size = 0
        for count, row in enumerate(page.rows, start=1):
            _, key = row.key
            with suppress(LocalProtocolError):  # `state due` lists damaged rows
                copy, _ = read_content(row, now=now)
                for reminder in copy.reminders:
                    queue = read_queue(key, reminder, now=now, wall_ms=wall_ms)
                    if queue is not None and name in {None, queue.name}:
                        queues.append(queue)
                        size += len(key) + len(queue.name) + _QUEUE_BYTES
            if size >= _PAGE_BYTES:
                return builtin_api.QueuePage(queues, key, declared, warning)
            if count % _ROWS_PER_STEP == 0:
                await trio.lowlevel.checkpoint()
        return builtin_api.QueuePage(queues, page.after, declared, warning)

    def _readers(self, service: str) -> list[str]:
        """Return the other members that can answer, at least one."""
        members = self._context.rings.snapshot.members
        offering = [members[name] for name in self._context.peers.offering(service)]
        if not offering:
            raise InvalidRequest(f"no member offers service {service!r}")
        others = (member for member in offering if member.name != self._context.me)
        readers = [member for member in others if Announcement.read(member.metadata).has_service(service)]
        if not readers:
            raise StateUnavailable(f"no member has durable keys of {service}", owner=self._context.me)
        current = [member.name for member in readers if member.metadata.serving_state.protocol >= PROTOCOL_19]
        if not current:
            raise InvalidRequest(f"no node of {service} can list its queues yet: upgrade one to release 0.19")
        return current
