"""Reports a call, with all its attempts, to the instruments of its caller."""

from __future__ import annotations

from typing import TYPE_CHECKING

from swimring.instrument import Instrument, Span, SpanKind

from .spans import ActiveSpan, outcome_of_block

if TYPE_CHECKING:
    from types import TracebackType

    from swimring.instrument import Instruments

    from .event_loop import EventLoop
    from .outgoing_call import OutgoingCall


def call_span(instruments: Instruments, call: OutgoingCall, event_loop: EventLoop) -> ActiveSpan:
    """Return the span of a call with all its attempts."""
    return ActiveSpan(instruments, Span(kind=SpanKind.CALL, ns=call.ns, cmd=call.cmd, key=call.key), event_loop)


class CallReport:
    """Reports the call that a block makes, and its outcome, to the instruments."""

    __slots__ = ("_call", "_deadline", "_event_loop", "_instruments", "_span", "_started")

    def __init__(self, instruments: Instruments, call: OutgoingCall, event_loop: EventLoop) -> None:
        """Begin with the block."""
        self._event_loop = event_loop
        self._instruments = instruments
        self._call = call
        self._span: ActiveSpan | None = None

    def __enter__(self) -> None:
        self._started = self._event_loop.now()
        self._deadline = self._event_loop.deadline() if self._call.until is None else self._call.until
        if self._instruments.traced:
            self._span = call_span(self._instruments, self._call, self._event_loop).__enter__()
            self._call.follow(self._span)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        call, seconds = self._call, self._event_loop.now() - self._started
        outcome = outcome_of_block(kind, self._deadline, self._event_loop)
        self._instruments.notify(Instrument.call_finished, call.ns, call.cmd, call.key, outcome, seconds)
        if self._instruments.traced:
            self._instruments.notify(Instrument.call_measured, call.ns, call.cmd, call.address, outcome, seconds)
        if self._span is not None:
            self._span.__exit__(kind, error, traceback)
