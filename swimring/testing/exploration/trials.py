"""One run of an explored test: the faults that it is to get, and what became of them."""

# ruff: noqa: SLF001 - the points of a cluster are no part of its public interface

from __future__ import annotations

import inspect
import math
import re
import shlex
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

import trio

from swimring.errors import ConfigError
from swimring.testing.clusters.fault_plans import FaultStep
from swimring.testing.clusters.sim_cluster import create_cluster, open_sim_cluster
from swimring.testing.runtime.call_sites import Origin, origin_of
from swimring.testing.runtime.fault_points import describe_lines

from .explored_cluster import ExploredCluster
from .patient_router import PatientCalls
from .timetable import Timetable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from swimring.testing.clusters.sim_cluster import SimCluster
    from swimring.testing.runtime.virtual_clock import VirtualClock

    from .timetable import Span, Wait

_DOWN_FOR: Final = 0.1
_SILENT_FOR: Final = 15.0
"""Seconds in which the other nodes declare a silent one dead, and take its keys."""
KINDS: Final = {"crash": _DOWN_FOR, "partition": _SILENT_FOR, "pause": _SILENT_FOR, "freeze": _DOWN_FOR}
"""The kinds of faults with their seconds, in the order in which they are tried."""
RECOVERS_WITHIN: Final = 45.0
"""Seconds after the end of a fault by which a sound program has caught up with its work."""
_KILLS: Final = frozenset({"crash", "freeze"})


class PointFault(NamedTuple):
    """A fault of the host that is the ``number``-th to pass ``point``."""

    kind: str
    point: str
    number: int

    def __str__(self) -> str:
        return f"{self.kind} {self.point} #{self.number}"

    @classmethod
    def read(cls, text: str) -> PointFault:
        """Parse the result of `__str__`.

        Raises:
            ConfigError: the text has another form.
        """
        found = re.fullmatch(rf"({'|'.join(KINDS)}) ((?:at|after) .+) #([1-9][0-9]{{0,8}})", text)
        if found is None:
            raise ConfigError("--swimring-fault", text, "a fault from a report, such as 'crash at order+3 #1'")
        return cls(found[1], found[2], int(found[3]))


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """The instructions for one run. Its text is the option that repeats the run."""

    faults: tuple[PointFault, ...] = ()
    recovers_within: float = RECOVERS_WITHIN
    """Seconds after the end of each fault until which the sleeps of the test last."""
    deadline: float = math.inf
    """The virtual time at which the run is given up."""
    timetable: Mapping[Wait, Span] = field(default_factory=dict)
    """For a control run, the times of the test's waits in the trial that failed."""
    sends_late: bool = False
    """Whether a control run waits before each call, and not after it."""

    def __str__(self) -> str:
        return " ".join(f"--swimring-fault {shlex.quote(str(fault))}" for fault in self.faults)


class TrialRun:
    """Carries out one trial. `cluster`, `timetable` and `calls` exist from the time at which the test begins.

    Attributes:
        began: the virtual time at which each fault has begun.
        ended: the virtual time at which the test ended; None if it never began.
        has_own_faults: whether the test has caused faults itself. Only a trial without faults can tell.
        unprotected: the services whose keys in memory need not survive the faults.
    """

    cluster: ExploredCluster
    timetable: Timetable
    calls: PatientCalls

    def __init__(self, trial: Trial) -> None:
        """Prepare a run of ``trial``."""
        self.trial = trial
        self.began: list[float] = []
        self.ended: float | None = None
        self.has_own_faults = False
        self.unprotected: set[str] = set()
        self._descriptions: list[str] = []

    @property
    def missed(self) -> tuple[PointFault, ...]:
        """The faults whose points were not reached."""
        return self.trial.faults[len(self.began) :]

    def describe(self) -> str:
        """Return the faults that have begun in words, such as "a crash at orders.py:31"."""
        return ", and then ".join(self._descriptions)

    @asynccontextmanager
    async def open_cluster(self, **settings: Any) -> AsyncIterator[SimCluster]:
        """Open a cluster as `open_sim_cluster` does, and inject the faults while the block runs the test."""
        test = trio.lowlevel.current_task()
        self.timetable = Timetable(
            self.trial.timetable,
            sends_late=self.trial.sends_late,
            hold=lambda until: self.cluster.gate.hold_task(test, until),
        )
        self.calls = PatientCalls(self.timetable, has_had_fault=lambda: bool(self.began))
        async with AsyncExitStack() as blocks:
            token = create_cluster.set(partial(ExploredCluster, wrap_router=self.calls.through))
            cluster = await blocks.enter_async_context(open_sim_cluster(**settings))
            assert isinstance(cluster, ExploredCluster)
            self.cluster = cluster
            create_cluster.reset(token)
            blocks.enter_context(cluster._watching_points())
            trio.lowlevel.add_instrument(self.timetable)
            blocks.callback(trio.lowlevel.remove_instrument, self.timetable)
            nursery = await blocks.enter_async_context(trio.open_nursery())
            nursery.start_soon(self._inject, nursery)
            # Unlike a deadline, an alarm neither hides a deadlock nor travels with the calls of the test.
            clock = cast("VirtualClock", trio.lowlevel.current_clock())
            clock.alarm(nursery.cancel_scope.cancel, is_own=True).due = self.trial.deadline
            healed_at = cluster.network.core._healed_at
            try:
                yield cluster
            finally:
                self.ended = trio.current_time()
                self.has_own_faults = bool(cluster.history.faults) or cluster.network.core._healed_at != healed_at
            nursery.cancel_scope.cancel()

    async def _inject(self, nursery: trio.Nursery) -> None:
        cluster = self.cluster
        for fault in self.trial.faults:
            host = await cluster._points.wait(partial(self._is_due, fault))
            self.began.append(trio.current_time())
            self._descriptions.append(f"a {fault.kind} {self._locate(fault.point)}")
            cluster.hit.add(host)
            if fault.kind in _KILLS:
                cluster.killed.append(host)
            self.unprotected |= self._unprotected_on(host, fault.kind)
            cluster.history.note_fault(f"{host} is {cluster._points.describe(fault.point)}")
            step = FaultStep(0, fault.kind, (host,), KINDS[fault.kind], isolates=True)
            nursery.start_soon(cluster._run_step, step, cluster._everyone())
            self.timetable.stretch_sleeps(trio.current_time() + step.seconds + self.trial.recovers_within)

    def _locate(self, point: str) -> str:
        """Return ``point`` with a file and a line. A commit can serve many handlers, so it gets the test's line."""
        if point in self.cluster._points.lines:
            return self.cluster._points.describe(point)
        endpoints = {one for node in self.cluster.nodes for service in node.setup.services for one in service.endpoints}
        handlers = [
            getattr(inspect.unwrap(one.function), "__code__", None)
            for one in endpoints
            if point == f"at the answer of {one.service} {one.pattern.literals.get('cmd')}"
        ]
        match handlers:
            case [code] if code is not None and origin_of(code.co_filename) is not Origin.OURS:
                return f"{point} ({describe_lines(((code, code.co_firstlineno),))})"
        lines = self.timetable.lines[-1:]
        return f"{point} (the test waits at {describe_lines(lines)})" if lines else point

    def _is_due(self, fault: PointFault, _host: str, point: str) -> bool:
        return point == fault.point and self.cluster._points.passed[point] >= fault.number

    def _unprotected_on(self, host: str, kind: str) -> set[str]:
        by_node = {node.name: node._copies_in_memory() for node in self.cluster.nodes}
        unprotected = set()
        for service, copies in by_node.pop(host, {}).items():
            others = sum(service in services for services in by_node.values())
            # In a partition or a pause, another node serves the same keys, and the writes of one side are lost.
            may_lose = len(self.cluster.killed) > min(copies, others) if kind in _KILLS else others > 0
            if may_lose:
                unprotected.add(service)
        return unprotected
