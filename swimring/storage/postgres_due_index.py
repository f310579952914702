"""The index by which a node finds the rows that are due, for tables that an earlier release has created without it.

A plain ``CREATE INDEX`` would stop all writes while it reads the table. ``CONCURRENTLY`` does not, but it may take
long, cannot run in a pipeline, and leaves an invalid index if it is interrupted. So it has connections of its own.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Final

import psycopg

from .sql import DUE_INDEX

if TYPE_CHECKING:
    from .postgres_options import Options

IS_VALID: Final = """SELECT indisvalid FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
    WHERE indrelid = 'swimring_states'::regclass AND relname = 'swimring_states_due_at'"""
_CREATE: Final = f"CREATE INDEX CONCURRENTLY {DUE_INDEX}"
_DROP: Final = "DROP INDEX CONCURRENTLY swimring_states_due_at"
_BUILDING: Final = 8320035379045838440
"""An advisory lock. A node that waited for another one's build would deadlock with it."""

_log = logging.getLogger("swimring.storage")


def build_due_index(name: str, options: Options) -> None:
    """Create the index in the storage ``name``, unless another node does; or log how to. This blocks."""
    steps = [_CREATE]
    connect = partial(psycopg.connect, autocommit=True, prepare_threshold=None, **options)
    try:
        with connect() as holder:
            # A pooler gives each statement outside a transaction another session, so a session's lock would never be
            # released. Under a stricter isolation this transaction would keep a snapshot, for which the build waits.
            holder.execute("BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = 0")
            if holder.execute(f"SELECT pg_try_advisory_xact_lock({_BUILDING})").fetchall() != [(True,)]:
                return
            with connect() as connection:
                if (found := connection.execute(IS_VALID).fetchall()) != [(True,)]:
                    steps = [_DROP, _CREATE] if found else [_CREATE]
                    for step in steps:
                        connection.execute(step)
                    _log.info("created the index of due rows in %s", name, extra={"event": "storage.indexed"})
    except (psycopg.Error, OSError) as error:
        text = "%s lacks an index, so each node reads all rows with a reminder every 10 s (%s). As its owner, run: %s;"
        _log.warning(text, name, " ".join(str(error).split()), "; ".join(steps), extra={"event": "storage.unindexed"})
