"""The *origin* of a reminder: the sampled span that has set it, so that a trace does not end at an outbox.

A reminder runs in a trace of its own, with a *link* to its origin. If it continued that trace, a reminder that sets
itself again would make a trace without end. Only the start of a workflow run continues the trace, and only once: it
flags the trace in its ``tracestate``, and a start from a flagged trace is linked like any other reminder.
"""

import struct
from contextlib import ExitStack
from typing import Final

from swimring._internal.private_hooks import CONTINUED, REMINDER_STARTED, notify_from_handler
from swimring.tracing import Trace, current_trace, use_trace

_ORIGIN: Final = struct.Struct("16s8sB?")
"""The ids of the trace and of the span, their flags, and whether the trace has that tracestate."""


def current_origin() -> bytes:
    """Return the current span as a reminder stores it; empty if it is not sampled."""
    current = current_trace()
    if current is None or not current.sampled:
        return b""
    trace = Trace.read(current.context)  # a program may have made up any ids
    if trace is None:
        return b""
    is_continued = CONTINUED in trace.state.split(",")
    return _ORIGIN.pack(bytes.fromhex(trace.trace_id), bytes.fromhex(trace.span_id), trace.flags, is_continued)


def linked_to(origin: bytes, *, may_continue: bool) -> ExitStack:
    """Return the block of an attempt, which is linked to ``origin``. An origin that cannot be read is ignored."""
    block = ExitStack()
    if len(origin) < _ORIGIN.size:
        return block
    trace_id, span_id, flags, is_continued = _ORIGIN.unpack_from(origin)
    trace = Trace.read(f"00-{trace_id.hex()}-{span_id.hex()}-{flags:02x}", CONTINUED)
    if trace is not None:
        if may_continue and not is_continued:
            block.enter_context(use_trace(trace))
        notify_from_handler(REMINDER_STARTED, str(trace), block)
    return block
