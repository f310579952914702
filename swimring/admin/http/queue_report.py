"""Counts the queues of the cluster for the dashboard: a total for each declaration, and the longest ones.

The command ``list_queues`` reads the rows with stored work, of which a service may have a million. So each report reads
one page of each service, and a *lap* over all pages may take many reports. The dashboard shows the last whole lap, and
until there is one, the part that has been read.
"""

import heapq
from collections.abc import Collection
from dataclasses import asdict, dataclass
from typing import Any, Final

import trio

from swimring._internal.key_lines import key_to_json, to_key
from swimring.errors import CallError, NodeClosed
from swimring.node import Node
from swimring.service import builtin_api

PATIENCE: Final = 2.0
MOST_LONGEST: Final = 10
_BEGIN_ANEW_AFTER: Final = 15.0
"""Seconds without a report after which the laps are out of date, because no page was open."""


@dataclass(slots=True, kw_only=True)
class _Total:
    """The queues of one declaration."""

    waiting: int = 0
    keys: int = 0
    """Those whose records wait."""
    paused: int = 0
    """Also the empty ones."""
    age: float = 0.0


class _Lap:
    """One pass over the queues of a service."""

    def __init__(self) -> None:
        self.began_at: Final = trio.current_time()
        self.after: bytes | None = None
        self.totals: Final[dict[str, _Total]] = {}
        self.longest: list[builtin_api.StoredQueue] = []

    def add(self, page: builtin_api.QueuePage) -> None:
        self.after = page.after
        for name in page.declared:
            self.totals.setdefault(name, _Total())
        for queue in page.queues:
            total = self.totals.setdefault(queue.name, _Total())
            total.waiting += queue.waiting
            total.keys += queue.waiting > 0
            total.paused += queue.status == "paused"
            total.age = max(total.age, queue.age)
        self.longest = heapq.nlargest(MOST_LONGEST, [*self.longest, *page.queues], key=lambda queue: queue.waiting)


class QueueReport:
    """The laps of all services."""

    def __init__(self, node: Node) -> None:
        """Read through `node`, which need not offer the services."""
        self._node = node
        self._running: dict[str, _Lap] = {}
        self._ended: dict[str, _Lap] = {}
        self._errors: dict[str, str] = {}
        self._read_at = 0.0

    async def read(self, services: Collection[str]) -> None:
        """Read the next page of each of these services, and forget all others."""
        lasting = services if trio.current_time() < self._read_at + _BEGIN_ANEW_AFTER else ()
        self._running = {service: lap for service, lap in self._running.items() if service in lasting}
        self._ended = {service: lap for service, lap in self._ended.items() if service in lasting}
        self._errors = {}
        async with trio.open_nursery() as nursery:
            for service in services:
                nursery.start_soon(self._read_page, service)
        self._read_at = trio.current_time()

    async def _read_page(self, service: str) -> None:
        lap = self._running.setdefault(service, _Lap())
        try:
            with trio.fail_after(PATIENCE):
                lap.add(await self._node.call(builtin_api.list_queues, None, service, after=lap.after))
        except (CallError, NodeClosed, PermissionError, trio.TooSlowError) as error:
            self._errors[service] = str(error) or f"no answer within {PATIENCE:g} s"
            return
        if lap.after is None:
            self._ended[service] = self._running.pop(service)

    def describe(self) -> dict[str, Any]:
        """Return the totals, the longest queues, and what these lack."""
        laps = sorted((self._running | self._ended).items())
        totals = [
            {"service": service, "name": name, **asdict(total)}
            for service, lap in laps
            for name, total in sorted(lap.totals.items())
        ]
        queues = [(service, queue) for service, lap in laps for queue in lap.longest if queue.waiting]
        longest = heapq.nlargest(MOST_LONGEST, queues, key=lambda pair: pair[1].waiting)
        now = trio.current_time()
        return {
            "totals": totals,
            "longest": [{"service": service, **describe_queue(queue)} for service, queue in longest],
            "unlisted": sum(total["keys"] for total in totals) - len(longest),
            "counted_within": max((now - lap.began_at for _, lap in laps), default=0.0),
            "partly_read": sorted(self._running.keys() - self._ended.keys() - self._errors.keys()),
            "errors": dict(sorted(self._errors.items())),
        }


def describe_queue(queue: builtin_api.StoredQueue) -> dict[str, Any]:
    """Return a queue as JSON."""
    return {**queue._asdict(), "key": key_to_json(to_key(queue.key))}
