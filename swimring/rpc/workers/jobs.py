"""One job in its task: how it goes on after its first wait, and how it ends. `worker_pool` decides when it begins.

A handler may leave a cancel scope or a nursery open, by abandoning a generator inside one. That *damages* its task:
whatever the task runs next would run inside that scope. So the task of a job is the only child of a *supervisor*. A
damaged worker leaves the queue as if its handler waited, and ends before it begins another call. Its supervisor reports
the mistake, and sends the answer if that has not left.
"""

from collections.abc import Coroutine, Sized
from typing import Any, Protocol

import trio

from swimring.policies import AdmissionQueue, OverloadProof

from .event_loop import SHORT_CUTS


class Job(Protocol):
    """One call to serve, or the reading of a connection. Both wait in the same queue, which keeps their order."""

    deadline: float
    """When it is cancelled; `math.inf` for never."""
    arrived: float
    """When it began to wait; `math.inf` if that does not matter."""

    @property
    def streams(self) -> Sized:
        """The streams of the call. With any, it gets a task of its own."""

    def enter_backlog(self, backlog: AdmissionQueue[BacklogJob]) -> bool:
        """Wait in the admission queue; return False to stay in the plain queue instead."""

    def waits(self) -> None:
        """Note that `run` occupies the current task, and name that task."""

    def run(self, scope: trio.CancelScope) -> Coroutine[Any, Any, None]:
        """Run the handler inside ``scope``, which a cancel or the deadline cancels. Raises only Cancelled."""

    def answer_nowait(self) -> bool:
        """Send the answer if it has credit; return False if it has to wait."""

    async def answer(self) -> None:
        """Send the answer outside of the scope, because the scope was cancelled or the answer waits for credit.

        Like `answer_nowait`, it does nothing if the answer was sent.
        """

    def report_damage(self, error: Exception) -> None:
        """Report that the job has damaged its task, which has ended with ``error``. `answer` follows."""


class BacklogJob(Job, Protocol):
    """A job in the admission queue. It is always a call."""

    def leave_backlog(self, proof: OverloadProof, *, same_key: int, is_last: bool, now: float) -> bool:
        """Show ``proof`` how long it has waited; return whether it runs. ``same_key`` more calls wait."""


async def serve_alone(job: Job) -> None:
    """Supervise a call with streams. It has a scope anyway, and `run_apart` would add 2 kB to each idle stream."""
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_run_alone, job, name="swimring handler")
    except* RuntimeError as errors:  # beside a cancellation, if the node is closing
        await answer_after_damage(job, errors.exceptions[0])


async def _run_alone(job: Job) -> None:
    job.waits()
    with trio.CancelScope(deadline=job.deadline) as scope:
        await job.run(scope)
    await answer_outside_scope(job)


def finish_in_scope(job: Job, task: trio.lowlevel.Task, scope: trio.CancelScope) -> bool:
    """Send the answer of ``job`` if it need not wait; return whether ``task`` can begin another job in ``scope``."""
    innermost_scope = SHORT_CUTS.innermost_scope
    if innermost_scope is None:  # with this version of Trio, only the end of the scope shows a damage
        return False
    # The answer comes first, because it calls the observers, which are code of the application too.
    return job.answer_nowait() and innermost_scope(task) is scope and not task.child_nurseries


async def answer_outside_scope(job: Job) -> None:
    """Send the answer of ``job``; raises RuntimeError if its handler or an observer has damaged the current task."""
    # The end of a scope misses a nursery that was left open inside an inner scope.
    if trio.lowlevel.current_task().child_nurseries:
        raise RuntimeError("the handler has ended inside a nursery")
    with trio.CancelScope():
        await job.answer()


async def answer_after_damage(job: Job, error: Exception) -> None:
    """Report that ``job`` has damaged its task, and send its answer from the supervisor."""
    job.report_damage(error)
    await job.answer()
