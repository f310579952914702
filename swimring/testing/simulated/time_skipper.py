"""Let the virtual clock of an idle cluster skip ahead, past the rounds of swimring's periodic background tasks.

Three idle nodes wake forty times a virtual second, to probe each other and to look for work, so a month would take
hours. These periodic tasks are called duties here, and each waits for its next round within an `Upkeep` block, which
marks that timer. Everything else counts as work: any other timer, any packet, and any row of the database with a
reminder that is due.

Invariant: the clock never skips past work, and all hosts skip together, so no node can tell that another was silent.

    time     ----+------------------------ skip -----------------------+--- LEAD ---+----
    probes     x x x                                                    x x x x x x x x     postponed by the skip
    scans        x                                                      x                   catch up, in one round
    work                                                                            x       a reminder, on time

In its first virtual hour, a test should see every round. So the clock does not skip while a timer of the test ends in
that hour, or if the next work is in that hour and the test is not in a sleep. `SlowWait` only collects the reasons
against skips, to explain a slow test. Temporal's test server calls all this time skipping.
"""

# ruff: noqa: SLF001 - a skip stands in for rounds of the nodes, and so changes what these rounds would change

import contextlib
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any, Final, Protocol

import trio

from swimring.node.insides import connections_of, ownership_of
from swimring.ownership import Ownership
from swimring.state import StateKey
from swimring.testing.clusters.cluster_node import running_nodes
from swimring.testing.world.runtime.current import running_simulation
from swimring.testing.world.runtime.killed_tasks import living_tasks
from swimring.testing.world.runtime.slow_waits import HOUR, SlowWait
from swimring.testing.world.runtime.task_gate import TaskGate, host_of
from swimring.testing.world.runtime.timers import MarkedWait, Marks, all_timers, end_of_sleep, timers_of
from swimring.testing.world.runtime.virtual_clock import Timer, VirtualClock
from swimring.testing.world.runtime.watchdog import Watchdog
lazy from swimring.testing.world.network.network import SimulatedNetwork
lazy from swimring.testing.world.runtime.history import History
lazy from swimring.testing.world.storage.database import SimulatedDatabase
lazy from swimring.testing.world.storage.disk import Disks

from .stuck_runs import StuckRuns

QUIET_FOR: Final = 60.0
"""Seconds after a fault in which nothing is skipped: the duties repair what it has broken."""
LEAD: Final = 0.25
"""Seconds between the end of a skip and the work, in which duties catch up."""
_SHORTEST: Final = 1.0
"""Work has to be so many seconds away for a skip."""
_AT_ONCE: Final = 86_400.0
"""Seconds. A skip crosses only half of a longer gap, because some clean-up needs several rounds of its duties."""
_LOOK_EVERY: Final = 0.05
"""The fewest virtual seconds between two attempts to skip."""
_ABANDONED_AFTER: Final = 60.0
"""Seconds for which a row may be overdue and still count as work. It may belong to a service that no node runs."""


class _Cluster(Protocol):
    """The part of `SimCluster` that decides on a skip. Its module imports this one."""

    network: "(SimulatedNetwork)"  # noqa: UP037 - or the class loads it
    disks: "(Disks)"  # noqa: UP037 - or the class loads it
    database: "(SimulatedDatabase)"  # noqa: UP037 - or the class loads it
    history: "(History)"  # noqa: UP037 - or the class loads it
    gate: TaskGate

    @property
    def nodes(self) -> Sequence[Any]: ...
    @property
    def quiet_for(self) -> float: ...
    def disagreements(self) -> list[str]: ...
    def _may_skip_early(self) -> bool: ...


@contextlib.contextmanager
def skipping_time(cluster: _Cluster, *, is_wanted: bool) -> Iterator[None]:
    """Skip the idle time of ``cluster`` within the block, if that is wanted and this is a simulation."""
    with contextlib.ExitStack() as undo:
        if (simulation := running_simulation()) is not None:
            clock = simulation.clock
            stuck_runs = StuckRuns()
            undo.enter_context(stuck_runs.reading_log())
            skipper = TimeSkipper(cluster, clock, simulation.watchdog, simulation.marks, stuck_runs)
            # A cluster that does not skip is listed, too, since it keeps a second one from skipping.
            clock.skippers.append(skip := skipper.skip if is_wanted else lambda: False)
            undo.callback(clock.skippers.remove, skip)
        yield


class TimeSkipper:
    """Decides when the clock of one cluster skips, and lets the duties go on afterwards as if they had run."""

    def __init__(
        self, cluster: _Cluster, clock: VirtualClock, watchdog: Watchdog, marks: Marks, stuck_runs: StuckRuns
    ) -> None:
        """Serve the test of the current task."""
        self._cluster = cluster
        self._clock = clock
        self._watchdog = watchdog
        self._marks = marks
        self._stuck_runs = stuck_runs
        self._test = trio.lowlevel.current_task()
        self._first_hour_ends = clock.current_time() + HOUR
        self._wait = SlowWait(self._test, first_hour_ends=self._first_hour_ends)
        self._next_look = 0.0

    def skip(self) -> bool:
        """Move the clock close to the next work, if it may; return whether it has moved. All tasks wait."""
        now = self._clock.current_time()
        self._wait.follow(now)
        if now < self._next_look:
            return False
        self._next_look = now + _SHORTEST
        # The cheap questions come first, because they are asked every second in most tests.
        if reason := self._disturbance():
            self._wait.note(now, reason)
            return False
        if self._is_first_hour(now) and (early := self._early_timer_of_test()) is not None:
            self._wait.note(now, "", lambda: [early])
            return False
        if self._clock._next_packet() < now + _SHORTEST:
            self._next_look = now + _LOOK_EVERY
            self._wait.note(now, "packets are in flight", lambda: self._work(self._resting(), until=now + _SHORTEST))
            return False
        return self._skip_to_work(now)

    def _skip_to_work(self, now: float) -> bool:
        resting = self._resting()
        work = min((due for due, _ in self._work(resting)), default=math.inf)
        if work >= now + _SHORTEST:
            work = min(work, self._clock._next_packet(), self._next_row(now), self._watchdog.limit or math.inf)
        if work < math.inf:  # also if this skip succeeds: a timer that ends every few seconds leaves little to skip
            self._wait.note(now, "reminders are due", lambda: self._work(resting, until=max(work, now + _SHORTEST)))
        if work < now + _SHORTEST:
            self._next_look = max(work, now + _LOOK_EVERY)
            return False
        # The test waits for a workflow run that is stuck. End it, but only without any work: a sleeping task, a
        # reminder or a schedule could still mend the run, and a deadline would end the wait.
        if work == math.inf and self._stuck_runs.is_test_waiting(now) and not self._watchdog.may_be_woken():
            return self._watchdog.end(f"the test only waits for the result of a workflow, and {self._stuck_runs.line}")
        if reason := self._hindrance(work):
            self._wait.note(now, reason)
            return False
        # Early in a test that waits for an event, and not in a sleep, a round of a duty may be what causes that event.
        # Its invariants should see those rounds, too.
        if self._is_first_hour(work) and end_of_sleep(self._test) is None:
            return False
        gap = min(work, self._next_expiry()) - LEAD - now
        if gap < _SHORTEST - LEAD:
            return False
        self._skip(gap / 2 if gap > _AT_ONCE else gap, resting)
        self._next_look = self._clock.current_time() + _LOOK_EVERY
        return True

    # -------------------------------------------------------------------------------------- whether the clock may skip

    def _is_first_hour(self, moment: float) -> bool:
        """Return whether ``moment`` is in the time in which a short test sees every round."""
        return moment < self._first_hour_ends and not self._cluster._may_skip_early()

    @property
    def _quiet_for(self) -> float:
        cluster = self._cluster
        has_trouble = cluster.gate.holds_back or cluster.disks._has_trouble or cluster.database._has_trouble
        return 0.0 if has_trouble else min(cluster.quiet_for, cluster.network.core.quiet_for)

    def _disturbance(self) -> str:
        """Return why nothing may be skipped at this moment, such as a recent fault; an empty text if there is none."""
        if len(self._clock.skippers) > 1:
            return "two clusters are open"
        if self._quiet_for >= QUIET_FOR:
            return ""
        if self._quiet_for > 0:
            if self._cluster._may_skip_early():
                return ""
            return f"the last fault, start or end of a node was less than {QUIET_FOR:g} s ago"
        # A period of the kind "life" is the run of a process, and no fault.
        periods = reversed(self._cluster.history.periods)
        lasting = (f": {period.text}" for period in periods if period.kind != "life" and period.ended == math.inf)
        return f"a fault is in force{next(lasting, '')}"

    def _hindrance(self, work: float) -> str:
        """Return why the clock may not skip although the next ``work`` is far; nothing if it may."""
        if work == math.inf:
            return "no timer is left but those of swimring's own duties, so the test may wait in vain"
        if views := self._cluster.disagreements():
            return f"the nodes disagree: {'; '.join(views)}"
        if self._watchdog.may_be_woken():
            return "a real thread, or a task within allow(), may wake a task"
        return ""

    def _early_timer_of_test(self) -> tuple[float, Timer] | None:
        """Return a sleep or deadline of the test that ends within the first hour. Such a test sees every round."""
        marked = {wait.timer for wait in self._marks.waits()}
        tasks = itertools.chain([self._test], (task for task in living_tasks() if host_of(task) is None))
        timers = itertools.chain.from_iterable(map(timers_of, tasks))
        for due, timer in timers:
            if due < self._first_hour_ends and timer not in marked:
                return due, timer
        return None

    # ------------------------------------------------------------------------------------------------- what is work

    def _resting(self) -> list[MarkedWait]:
        """Return the waits of duties that a skip may pass.

        A wait that began before the end of the last fault is work, so that each duty really runs once afterwards.
        Otherwise the holder of a lock would never notice that the only node of its lock is gone.
        """
        healed_at = self._clock.current_time() - self._quiet_for
        waits = [wait for wait in self._marks.waits() if wait.began > healed_at]
        # A wait for the expiry of leases (`behind`) may only be passed if their renewals (`keeps`) are postponed too.
        # Otherwise the leases really do expire.
        renewed = {wait.upkeep.keeps for wait in waits}
        return [wait for wait in waits if renewed.issuperset(wait.upkeep.behind)]

    def _work(self, resting: list[MarkedWait], *, until: float = math.inf) -> Iterator[tuple[float, Timer]]:
        """Yield the timers that are work, each with its end."""
        idle = {wait.timer for wait in resting}
        # An idle worker keeps the deadline of its last call. It has no mark, which would cost every call some time.
        for running in running_nodes(self._cluster):
            tasks: list[Any] = connections_of(running.node)[0].workers.idle_tasks()
            idle.update(task._cancel_status._scope for task in tasks if task is not None)
        return ((due, timer) for due, timer in all_timers(self._clock) if due <= until and timer not in idle)

    def _next_row(self, now: float) -> float:
        """Return when the first row of a closed key is due. No node has a timer for it until a scan has found it."""
        ownerships = self._ownerships()
        rows = self._cluster.database._due_rows(after=now - _ABANDONED_AFTER)
        return next((due for due, key in rows if not any(one.has_lease(key) for one in ownerships)), math.inf)

    def _next_expiry(self) -> float:
        """Return when the first call reaches ``call_lifetime``. It has no timer: a round of its connection ends it."""
        ends = [math.inf]
        for running in running_nodes(self._cluster):
            pool, loopback = connections_of(running.node)
            ends += (connection.inbound.next_expiry() for connection in (*pool.connections, *loopback.connections))
        return min(ends)

    def _ownerships(self) -> list[Ownership]:
        found = (ownership_of(running.node) for running in running_nodes(self._cluster))
        return [ownership for ownership in found if ownership is not None]

    # ------------------------------------------------------------------------------------ standing in for the duties

    def _skip(self, seconds: float, resting: list[MarkedWait]) -> None:
        """Move the clock, and postpone the duties. One that ``catches_up`` keeps its timer, and so runs right after."""
        postponed = [wait for wait in resting if not wait.upkeep.catches_up]
        self._clock.skip(seconds, postponed=[timer for wait in postponed if (timer := wait.timer) is not None])
        # A postponed renewal of a lease counts as a use of its key. A lease's id begins with its service and key.
        renewed = dict.fromkeys(wait.upkeep.keeps for wait in postponed if wait.upkeep.keeps is not None)
        in_use = [state_key for ownership in self._ownerships() for state_key in ownership.keys_in_use()]
        for state_key in [*in_use, *((service, key) for service, key, _ in renewed)]:
            self._record_use(state_key)
        self._marks.announce(seconds, renewed)

    def _record_use(self, state_key: StateKey) -> None:
        """Mark a key as used on all its copies, as its owner would have done during the skipped time.

        If this were left to the owner's next report, the other copies would have expired by then.
        """
        self._cluster.database._record_use(state_key)
        for ownership in self._ownerships():
            ownership.note_use(state_key)
