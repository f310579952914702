"""Counts and times the requests of a web server by method, route and status, for the dashboard and for Prometheus.

A *route* is a pattern such as ``/orders/{id}``, never the path, which has users' data and has no bound.

A request only appends its duration to a list. The lists are added to the histograms once a second, with a sort and
a few searches. So they hold the requests of at most one second.
"""

import math
import threading
from bisect import bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from trio.lowlevel import Task

from .handler_stats import OTHER, SLOT, SLOTS, bucket_of, end_of_bucket

Labels: TypeAlias = tuple[str, str, int]
"""The method, the route and the status."""

WEBSOCKET: Final = "WebSocket"
"""The method of a WebSocket's handshake."""
CLIENT_LEFT: Final = 499
"""The status of a request that was cancelled, or whose client has left."""
MAX_LABELS: Final = 1_000
"""Sets of labels. Further requests keep their status, with `OTHER` as method and route."""
SECONDS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, math.inf)
"""Upper bounds of the buckets for Prometheus."""

_METHODS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", WEBSOCKET})
_BATCH: Final = 1.0
_RATE_SLOTS: Final = 2
"""Complete slots that a rate covers, besides the current one."""


@dataclass(frozen=True, slots=True)
class RouteTotals:
    """The requests with one set of labels since the start."""

    within: list[int] = field(default_factory=lambda: [0] * len(SECONDS))
    """For each bound of `SECONDS`, the requests that took at most so long."""
    seconds: float = 0.0

    def plus(self, durations: list[float]) -> RouteTotals:
        """Return these totals with further durations, which are sorted."""
        within = [count + bisect_right(durations, bound) for count, bound in zip(self.within, SECONDS, strict=True)]
        return RouteTotals(within, self.seconds + sum(durations))


class WebTraffic:
    """The requests of one process. `swimring.asgi.request_counter` fills it."""

    def __init__(self) -> None:
        """Start without requests."""
        self.batch: Final = defaultdict[Labels, list[float]](list)
        """The durations that are in no histogram yet. From `batch_ends` on, call `begin_batch` before appending."""
        self.batch_ends = -math.inf
        self.unanswered: Final[dict[int, tuple[float, Mapping[str, Any], Task]]] = {}
        """By the `id` of its ASGI scope, each request that has no status yet: its beginning, scope and task."""
        self.websockets = 0
        """The open ones."""
        self._totals: dict[Labels, RouteTotals] = {}
        self._flushing = threading.Lock()
        self._slots = deque[tuple[int, defaultdict[Labels, Counter[int]]]](maxlen=SLOTS)
        """For each recent slot, its number and the requests by the bucket of their duration."""

    def add(self, labels: Labels, seconds: float, *, now: float) -> None:
        """Count a request."""
        if now >= self.batch_ends:
            self.begin_batch(now)
        self.batch[labels].append(seconds)

    def begin_batch(self, now: float) -> None:
        """Add the last batch to the histograms, and begin the next one."""
        self._flush()
        number = int(now // SLOT)
        if not self._slots or self._slots[-1][0] != number:
            self._slots.append((number, defaultdict(Counter)))
        self.batch_ends = min(now + _BATCH, (number + 1) * SLOT)

    def totals(self) -> dict[Labels, RouteTotals]:
        """Return the requests since the start. A program may serve its metrics from another thread."""
        with self._flushing:
            totals = self._totals.copy()
            for labels, durations in self.batch.copy().items():
                _add_to(totals, labels, sorted(durations))
        return totals

    def last_minute(self, now: float) -> dict[Labels, Counter[int]]:
        """Return the requests of the last minute by the bucket of their duration: see `percentile`."""
        return self._since(int(now // SLOT) - SLOTS + 1)

    def rates(self, now: float) -> dict[Labels, float]:
        """Return the requests per second over the last ten to fifteen seconds."""
        first = int(now // SLOT) - _RATE_SLOTS
        return {labels: buckets.total() / (now - first * SLOT) for labels, buckets in self._since(first).items()}

    def _since(self, first: int) -> dict[Labels, Counter[int]]:
        self._flush()
        sums = defaultdict[Labels, Counter[int]](Counter)
        for number, rows in self._slots:
            if number >= first:
                for labels, buckets in rows.items():
                    sums[labels].update(buckets)
        return sums

    def _flush(self) -> None:
        with self._flushing:
            for labels, durations in self.batch.items():
                durations.sort()
                bounded = _add_to(self._totals, labels, durations)
                _, rows = self._slots[-1]
                _count_by_bucket(durations, rows[bounded])
            self.batch.clear()


def route_of(scope: Mapping[str, Any]) -> Any:
    """Return the pattern that the framework has matched."""
    try:
        # In newer releases of FastAPI, only this path has the prefix of an included router.
        if "fastapi" in scope and "effective_route_context" in scope["fastapi"]:
            return getattr(scope["fastapi"]["effective_route_context"], "path", "") or scope["route"].path
        return scope["route"].path
    except KeyError, AttributeError:
        return scope.get("path_template", OTHER)  # Litestar


def method_label(method: str) -> str:
    """Return the label of a method, which a client may have invented."""
    return method if method in _METHODS else OTHER


def _add_to(totals: dict[Labels, RouteTotals], labels: Labels, durations: list[float]) -> Labels:
    """Add sorted durations, and return the labels under which they count."""
    method, route, status = labels
    labels = method_label(method), str(route), int(status)
    if labels not in totals and len(totals) >= MAX_LABELS:
        labels = OTHER, OTHER, int(status)
    totals[labels] = totals.get(labels, RouteTotals()).plus(durations)
    return labels


def _count_by_bucket(durations: list[float], buckets: Counter[int]) -> None:
    """Count sorted durations, with one search for each bucket that has any."""
    start = 0
    while start < len(durations):
        bucket = bucket_of(durations[start])
        end = bisect_right(durations, end_of_bucket(bucket), start + 1)
        buckets[bucket] += end - start
        start = end
