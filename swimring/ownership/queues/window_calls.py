"""Lets each window of a lane count as the call ``reminder NAME``, although no call is sent.

Metrics, traces, the log of failures, ``swimring calls``, ``call_lifetime`` and a drain all look at calls. A lane that
stands has none, so it looks idle to them.
"""

import math
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from swimring.errors import CallError
from swimring.mux import CallHeader
from swimring.ownership.activation.activation import Activation
from swimring.rpc import Loopback, TaskCall
from swimring.service import REMINDER_COMMAND, KeyState, make_request


class WindowCalls:
    """The calls of one lane, one after the other. Make it in the lane's task, which has to enter `scope`."""

    def __init__(self, key: Activation, name: str, here: Loopback) -> None:
        """``name`` is that of the queue."""
        self._key = key
        self._here = here
        self._header = CallHeader(ns=key.owned.service, cmd=REMINDER_COMMAND + name, key=key.key)
        self._handler: Any = key.owned.reminder_handler(name)
        self._node: Any = key.table.enter_service(key.owned.service)
        self._task = trio.lowlevel.current_task()
        self._clean_context = self._task.context.copy()
        self.scope: Final = trio.CancelScope()
        self._call: TaskCall | None = None
        """That of the window which runs."""

    async def run[T](self, window: Callable[[], Awaitable[T]]) -> T:
        """Run a window as a call. From its next wait on, the task has none of the window's context variables."""
        call = self._call = self._here.call_in_task(self._header)
        try:
            return await call.run_here(window, self.scope, self._node.me.address)
        finally:
            self._call = None
            self._task.context = self._clean_context.copy()

    def consume(self, due: object, own: KeyState[Any]) -> Awaitable[object]:
        """Run the program's handler for a record or a batch, with a request of the current call."""
        assert self._call is not None
        me = self._key.table.context.me
        request = make_request(self._node, self._key.key, self._call.message, me, math.inf, {}, own)
        running: Awaitable[object] = self._handler(request, due)
        return running

    def end_by(self, deadline: float, error: CallError) -> None:
        """Cancel the lane at ``deadline`` at the latest. Observers get ``error`` if a window runs then."""
        if self._call is not None:
            self._call.end_by(deadline, error)
        self.scope.deadline = min(self.scope.deadline, deadline)

    def cancel(self, error: CallError) -> None:
        """Do as `end_by`, at once."""
        self.end_by(trio.current_time(), error)
        self.scope.cancel()
