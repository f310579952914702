"""The keys of one `Workflows` service, with their records and their reminder."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from .access import check_access
from .run_state import REMINDER, Entry, OpenRun, RunState

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from contextlib import AbstractAsyncContextManager

    from swimring import NodeView, Reminder, Request, Service

    from .access import Given
    from .runner import Runner

_IDLE: Final = 5.0
_BUDGET: Final = 0.2
"""Seconds that an execution has when its key moves. Steps are not part of it, so it needs only a checkpoint."""


class RunKeys:
    """Declares the keys, and gives handlers their run.

    Attributes:
        states: the `own_keys` of the runs.
        journals: their outcomes.
        arguments: by number, the arguments of steps and calls whose classes may be upgraded.
        functions: the function of each workflow of this program, by name.
        versions: the version of each.
        runner: the resource that executes runs on a node.
    """

    def __init__(
        self,
        service: Service,
        *,
        at_once: int,
        open_runner: Callable[[NodeView], AbstractAsyncContextManager[Runner]],
    ) -> None:
        # Calls take no turns, because signals and reads have to pass while the reminder executes the run.
        self.states: Final = service.own_keys(
            RunState,
            durable=True,
            find_by=[("status", "started")],
            one_at_a_time=False,
            idle=_IDLE,
            budget=_BUDGET,
            reminders_at_once=at_once,
        )
        # A run that has not begun has no try to collect. It stores its first operation, or its end, before all else.
        self.states.checkpoints_first = lambda state: not state.begun
        self.journals: Final = self.states.records("journal", Entry)
        self.arguments: Final = self.states.records("arguments", dict[str, bytes])
        self.functions: Final[dict[str, Callable[..., Awaitable[Any]]]] = {}
        self.versions: Final[dict[str, int]] = {}

        @service.resource
        def runner(node: NodeView) -> AbstractAsyncContextManager[Runner]:
            return open_runner(node)

        self.runner: Final = runner
        self.states.on_reminder(REMINDER)(self._execute)

    async def _execute(self, request: Request, reminder: Reminder) -> None:
        own = self.states.of(request)
        run = OpenRun(
            id=read_run_id(request.key),
            node=request.node,
            own=own,
            journal=self.journals.of(request),
            arguments=self.arguments.of(request),
        )
        is_known = self.versions.get(own.state.workflow, 0) >= own.state.version
        function = self.functions[own.state.workflow] if is_known else None
        await self.runner.of(request).go_on(run, function, is_repeated=reminder.attempt > 1)

    def state_of(self, request: Request, given: Given = None) -> RunState:
        """Return the state of the run that ``request`` is for.

        Raises:
            NoSuchRun: there is none, or it is not that of the user in ``given``.
        """
        return check_access(request, self.states.of(request).state, given, self.functions)

    async def wait_executed(self, request: Request) -> None:
        """Wait while this node executes the run of ``request``."""
        if (execution := self.runner.of(request).executions.get(read_run_id(request.key))) is not None:
            await execution.ended.wait()

    async def wake(self, request: Request) -> None:
        """Let the run go on, because the handler of ``request`` has changed its state."""
        execution = self.runner.of(request).executions.get(read_run_id(request.key))
        if execution is not None:
            # Setting the reminder anew would hide its attempt from other nodes, which would then take the key.
            execution.wake()
        elif self.states.of(request).state.status != "stuck":
            await self.states.of(request).remind(REMINDER, after=0)


def read_run_id(key: str | bytes | None) -> str:
    """Return the id of the run that has ``key``.

    Raises:
        ValueError: the key is not text.
    """
    try:
        return key.decode() if isinstance(key, bytes) else str(key)
    except UnicodeDecodeError:
        raise ValueError(f"the id of a run is text, not {key!r}") from None
