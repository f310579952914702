"""Reports calls for distributed tracing: each call is a *span*, and each attempt at a node is a span inside it.

This package does not know OpenTelemetry. It tells the caller's `Instruments`, the observers, when a span begins and
ends. An observer that records the span makes it the current trace, in a context variable. `ActiveSpan.begin` picks that
trace up, and the attempt sends its context to the other node.

    with call_span.attempt(peer, number, address) as attempt:
        ...  # send the request with attempt.traceparent(...)

If no observer wants the span of a call, nothing further is reported about it.
"""

import math
from types import TracebackType
from typing import Self

from swimring.calls.tasks.call_scopes import deadline_of
from swimring.calls.tasks.event_loop import EventLoop
from swimring.errors import CallError, DeadlineExceeded, HandlerFailed
from swimring.identity import Address
from swimring.instrument import Instrument, Instruments, Span, SpanKind
from swimring.mux import ErrorKind, cancellation_reason, error_kind, has_timed_out, is_redirection
from swimring.tracing import Trace, current_trace, enter_trace


class ActiveSpan:
    """A call or an attempt while its block runs."""

    __slots__ = ("_deadline", "_event_loop", "_instruments", "_span", "_stays_open", "_trace", "wanted")

    def __init__(self, instruments: Instruments, span: Span, event_loop: EventLoop) -> None:
        """Report nothing before `begin`."""
        self._instruments = instruments
        self._span = span
        self._event_loop = event_loop
        self._stays_open = False
        self._deadline = math.inf
        self._trace: Trace | None = None
        self.wanted = False
        """Whether an observer follows it. The attempts of any other call are not reported."""

    def attempt(self, peer: str, number: int, address: Address | None) -> ActiveSpan:
        """Begin the span of one attempt of this call, at ``peer``."""
        call = self._span
        span = Span(
            kind=SpanKind.ATTEMPT,
            ns=call.ns,
            cmd=call.cmd,
            key=call.key,
            peer=peer,
            attempt=number,
            call=call,
            address=address,
        )
        return ActiveSpan(self._instruments, span, self._event_loop).begin()

    @property
    def trace(self) -> Trace | None:
        """The trace that an observer has entered for this span, if any."""
        return self._trace

    def traceparent(self, otherwise: str | None) -> str | None:
        """Return the trace context to send: that of the trace which an observer entered, or ``otherwise``."""
        return otherwise if self._trace is None else self._trace.context

    def report(self, event: str, reason: str) -> None:
        """Report an event of this span."""
        self._instruments.notify(Instrument.span_event, self._span, event, reason)

    def keep(self) -> Self:
        """Let the span stay open after a block that ends without an error, as for a call whose streams go on.

        It then ends with a second call of `__exit__`.
        """
        self._stays_open = True
        return self

    def begin(self) -> Self:
        """Report the beginning. If the span is `wanted` then, its block has to follow, which reports the end."""
        before = current_trace()
        self.wanted = self._instruments.begin(self._span)
        entered = current_trace()
        if entered is not before:
            self._trace = entered
            enter_trace(before)  # the span's trace is only for its request, not for the caller's own code
        return self

    def __enter__(self) -> Self:
        if self.wanted:
            # Read it now: once the block is cancelled, the effective deadline no longer shows whether time ran out.
            self._deadline = self._event_loop.deadline()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _traceback: TracebackType | None
    ) -> None:
        if self._stays_open and kind is None:
            self._stays_open = False
        elif self.wanted:
            # A cancellation is no `Exception`.
            if kind is not None and not issubclass(kind, Exception):
                deadline = _moved_deadline(self._deadline, self._event_loop)
                self.report("cancelled", cancellation_reason(deadline, now=self._event_loop.now()))
            outcome = outcome_of_block(kind, self._deadline, self._event_loop)
            self._instruments.end(self._span, outcome, None if error is None else self._kind_of(error, outcome))

    def _kind_of(self, error: BaseException, outcome: str) -> ErrorKind | None:
        """Return whose fault ``error`` is; None if it says nothing about the call."""
        # The node has only sent the caller elsewhere, as after the move of a key.
        if self._span.kind is SpanKind.ATTEMPT and is_redirection(error):
            return None
        if not isinstance(error, CallError) and isinstance(error.__cause__, HandlerFailed):
            return error_kind(error.__cause__)  # a handler's error, rebuilt here as its own class
        # Other errors are those of the caller's own code in that block.
        return error_kind(error) if isinstance(error, CallError) or outcome == DeadlineExceeded.__name__ else None


def outcome_of_block(kind: type[BaseException] | None, deadline: float, event_loop: EventLoop) -> str:
    """Return the outcome that instruments get for a call that began with ``deadline`` and was left by ``kind``.

    A deadline ends a call with a cancellation, with `EventLoop.too_slow`, or with the other side's `DeadlineExceeded`,
    whichever comes first. All three are the same failure.
    """
    if kind is None:
        return "ok"
    if issubclass(kind, Exception):
        return DeadlineExceeded.__name__ if kind is event_loop.too_slow else kind.__name__
    if has_timed_out(_moved_deadline(deadline, event_loop), now=event_loop.now()):
        return DeadlineExceeded.__name__
    return "cancelled"


def _moved_deadline(first: float, event_loop: EventLoop) -> float:
    """Return the deadline by which to tell whether a cancelled call has timed out.

    That is ``first``, the deadline with which the call began. If that has passed, the program may have put it off, so
    the cancel scopes are read again.
    """
    # A function that returns the cancel scopes around this task; None if the event loop hides them.
    keep_scopes = event_loop.keep_scopes
    if keep_scopes is None or not has_timed_out(first, now=event_loop.now()):
        return first
    return max(first, deadline_of(keep_scopes()))  # inside a cancelled scope, the effective deadline is minus infinity
