"""Translates PostgreSQL's error codes (SQLSTATEs), and finds the one with which a server refuses a connection.

libpq has no field for the code of a failed connection, and the server's text may be in any language. libpq does put
the code into its message after ``PQsetErrorVerbosity``, which psycopg does not offer. So after a new kind of failure,
the node connects once more, and calls that function through ctypes.
"""

import ctypes
import re
import selectors
import sys
from contextlib import suppress
from typing import Final

import psycopg
from psycopg import pq
from psycopg.conninfo import make_conninfo
from psycopg.pq.abc import PGconn

from swimring._internal.failure_codes import FailureCode

from .options import Options, is_refusal

FAILURE_CODES: Final = {
    "25006": FailureCode.READ_ONLY,
    "28000": FailureCode.LOGIN,
    "28P01": FailureCode.LOGIN,
    "3D000": FailureCode.RIGHTS,
    "3F000": FailureCode.RIGHTS,
    "42501": FailureCode.RIGHTS,
    "42P01": FailureCode.RIGHTS,
    "53100": FailureCode.DISK_FULL,
    "53300": FailureCode.CONNECTIONS,
    "55P03": FailureCode.LOCKED,
}
"""By SQLSTATE (https://www.postgresql.org/docs/current/errcodes-appendix.html)."""

_OF_PGBOUNCER: Final = "08P01"
"""PgBouncer gives this one code to all errors of its own."""
_PQERRORS_SQLSTATE: Final = 3
_STEP_WITHIN: Final = 1.0
_EVENTS: Final[dict[int, int]] = {
    pq.PollingStatus.READING: selectors.EVENT_READ,
    pq.PollingStatus.WRITING: selectors.EVENT_WRITE,
}


def code_of_connecting(options: Options, reason: str) -> FailureCode | None:
    """Return why connecting to one address has just failed with the text ``reason``. This blocks."""
    sqlstate = None
    with suppress(psycopg.Error, OSError, AttributeError):  # ctypes may not find the function, as on Windows
        sqlstate = _ask_for_sqlstate(options)
    if sqlstate is not None and sqlstate != _OF_PGBOUNCER:
        return FAILURE_CODES.get(sqlstate)
    if re.search(r"max_client_conn|too many (clients|connections)|connection slots", reason):
        return FailureCode.CONNECTIONS
    if is_refusal(reason) and re.search(r"password|authentication|pg_hba", reason):  # not a missing certificate file
        return FailureCode.LOGIN
    return None


def _ask_for_sqlstate(options: Options) -> str | None:
    set_verbosity = _load_libpq().PQsetErrorVerbosity
    link = pq.PGconn.connect_start(make_conninfo(**options).encode())
    try:
        set_verbosity(ctypes.c_void_p(link.pgconn_ptr), _PQERRORS_SQLSTATE)
        status: int = pq.PollingStatus.WRITING
        while status in _EVENTS and _wait(link, _EVENTS[status]):
            status = link.connect_poll()
        found = re.search(rb"(?m):  ([0-9A-Z]{5})$", link.error_message)
        return None if found is None else found[1].decode()
    finally:
        link.finish()


def _load_libpq() -> ctypes.CDLL:
    """Return the copy of libpq that psycopg uses. A compiled module has the functions of the libraries it links."""
    if pq.__impl__ == "python":
        return ctypes.CDLL(pq.misc.find_libpq_full_path())
    return ctypes.CDLL(sys.modules[pq.PGconn.__module__].__file__)


def _wait(link: PGconn, event: int) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(link.socket, event)
        return bool(selector.select(_STEP_WITHIN))
