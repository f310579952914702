"""Workarounds for older versions of libpq. The extra ``postgres`` brings a libpq that needs none of them.

**Unread input.** libpq may take only 8 KiB of a TLS record from OpenSSL, and a proxy sends records of up to 16 KiB. The
rest is then no longer in the socket, so a wait for the socket never ends. psycopg cannot ask OpenSSL for such a rest.
So a reader that has waited for `READ_AGAIN_AFTER` reads anyway, which does no harm if nothing has arrived.

**Cancellation.** Before libpq 17, a request to cancel a statement blocks until the server answers. ``psycopg[c]`` holds
the interpreter lock meanwhile, so a silent server would stop all threads of the process.
"""

import ctypes
import sys
from typing import Any, Final

import psycopg
from psycopg import pq
from psycopg.abc import PQGen
from psycopg.pq.abc import PGconn
from psycopg.waiting import Ready

READ_AGAIN_AFTER: Final = 0.05
_READS_WHOLE_RECORDS_FROM: Final = 18_00_06
"""libpq 18.6. Some releases of older branches do so too, such as 15.19."""
_CANCEL_WITHIN: Final = 1.0


def may_leave_input_unread(link: PGconn) -> bool:
    """Return whether input may have arrived on this connection although its socket is not readable."""
    return link.ssl_in_use and pq.version() < _READS_WHOLE_RECORDS_FROM


class BlockingConnection(psycopg.Connection[Any]):
    """A connection of psycopg that leaves no input unread, for large results."""

    def wait[T](self, gen: PQGen[T], *args: Any, **options: Any) -> T:
        """Run one operation. psycopg resumes it when the socket is ready, and also after each 0.1 s without that."""
        if may_leave_input_unread(self.pgconn):
            gen = _read_at_each_step(gen)
        return super().wait(gen, *args, **options)


def _read_at_each_step[T](operation: PQGen[T]) -> PQGen[T]:
    try:
        awaited = next(operation)
        while True:
            ready = yield awaited
            awaited = operation.send(ready or Ready.R)
    except StopIteration as end:
        result: T = end.value
        return result


def cancel_statement(connection: psycopg.Connection[Any]) -> None:
    """Ask the server to end the running statement. This blocks one thread; from libpq 17 on, for a second at most.

    No other thread may use the connection meanwhile.
    """
    link: Any = connection.pgconn
    holds_interpreter_lock = pq.__impl__ != "python" and not psycopg.capabilities.has_cancel_safe()
    if holds_interpreter_lock:
        # A look-up in psycopg's extension module finds the function of its own libpq, except on Windows.
        extension = ctypes.CDLL(sys.modules[pq.PGconn.__module__].__file__)
        if hasattr(extension, "PQrequestCancel"):
            extension.PQrequestCancel(ctypes.c_void_p(link.pgconn_ptr))  # ctypes releases the interpreter lock
            return
    connection.cancel_safe(timeout=_CANCEL_WITHIN)
