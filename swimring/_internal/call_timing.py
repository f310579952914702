"""Where an incoming call spends its time, for traces, the dashboard and ``swimring trace``.

From its arrival to its answer, a call is in exactly one *phase*, so the seconds of the phases add up to its duration.

    wait        for a worker, for its key's turn, for a place of ``at_once``, or for credit to send its answer
    middleware  in the program's middleware, before and after the rest
    load        until its key is open
    handler     in the handler
    commit      until its write is committed: after the handler, or at a checkpoint in it

A call has a `CallTiming` only while an observer has the hook `CALL_TIMED`, or if it runs a reminder.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final, Literal, TypeAlias, get_args

from .value_class import value_class

Phase: TypeAlias = Literal["wait", "middleware", "load", "handler", "commit"]

_NO_SECONDS: Final[dict[str, float]] = dict.fromkeys(get_args(Phase), 0.0)


class CallTiming:
    """The stopwatch of one call."""

    error: Exception | None = None
    """The error that the call has failed with, until it is reported."""
    is_error_caught = False
    """Whether a recipe has caught ``error``, so that the call has an ordinary answer. Observers see a fault."""
    traceparent: str | None = None
    """The span of the handler, if an observer has made one."""
    cancelled_at: str | None = None
    """The line of the program at which a deadline has cancelled the handler."""
    was_in_long_poll = False
    """Whether the handler was in a `long_poll` then."""
    is_listed = False
    """Whether the call is among the `WaitingCalls` of its node."""
    _phase: Phase = "wait"
    _checkpoints = 0
    """The commits for which tasks of the handler are waiting."""

    def __init__(self, now: Callable[[], float], arrived: float) -> None:
        """Begin with the wait for a worker."""
        self._now = now
        self._since = arrived
        self._seconds = _NO_SECONDS.copy()

    @property
    def phase(self) -> Phase:
        """The phase that the call is in."""
        return "commit" if self._checkpoints else self._phase

    def enter(self, phase: Phase) -> None:
        """End the current phase, and begin ``phase``."""
        now = self._now()
        self._seconds["commit" if self._checkpoints else self._phase] += now - self._since
        self._since = now
        self._phase = phase

    async def enter_after[T](self, running: Awaitable[T], phase: Phase) -> T:
        """Await ``running``, and begin ``phase`` however it ends."""
        try:
            return await running
        finally:
            self.enter(phase)

    async def count_as_commit(self, checkpoint: Awaitable[None]) -> None:
        """Await a checkpoint of the handler. Several of its tasks may do so at once."""
        self.enter(self._phase)
        self._checkpoints += 1
        try:
            await checkpoint
        finally:
            self.enter(self._phase)
            self._checkpoints -= 1

    def phases(self) -> dict[str, float]:
        """Return the seconds in each phase so far."""
        self.enter(self._phase)
        return self._seconds.copy()


class StreamLifetime(float):
    """The seconds for which a call with streams was open. They are no latency."""


current_timing: Final = ContextVar[CallTiming | None]("swimring_call_timing", default=None)
"""The stopwatch of the call whose handler runs in this context."""


@value_class
class TimedCall:
    """A call that has ended on this node."""

    key: str | bytes | None
    peer: str
    attempt: int
    outcome: str
    """As in `Instrument.handler_finished`."""
    phases: dict[str, float]
    """The seconds in each `Phase`."""
    traceparent: str | None
    """Its trace, for `Trace.read`."""
    error: Exception | None
    """None also if its caller's time-out has cancelled it. Do not keep it: its traceback holds the key's state."""
    cancelled_at: str | None
    """The line of the program at which a deadline has cancelled it."""
    was_in_long_poll: bool = False
    """Whether it was in a `long_poll` then."""
    has_handler: bool
    """Whether it has come far enough for its handler to be found."""
    has_begun: bool
    """Whether that handler has run."""
    has_span: bool
    """Whether an observer follows it with a span."""
    has_streams: bool
    is_saved_answer: bool
    """Whether it repeats a call that takes effect once, and got the stored error of that call."""

    @property
    def is_unhandled(self) -> bool:
        """Whether no handler has run for it: not here, not where it was forwarded to, and not in an earlier attempt."""
        return not (self.has_begun or self.has_span or self.is_saved_answer)
