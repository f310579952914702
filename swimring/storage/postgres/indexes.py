"""Builds a `LateIndex` for tables that an earlier release or an administrator has created without it.

A plain ``CREATE INDEX`` would stop all writes while it reads the table. ``CONCURRENTLY`` does not, but it may take
long, cannot run in a pipeline, and leaves an invalid index if it is interrupted. So it has connections of its own.
It also fails on a partitioned table, so each partition gets an index of its own.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import psycopg

from swimring.storage.sql import LIFT_LIMITS

if TYPE_CHECKING:
    from swimring.storage.sql import LateIndex

    from .options import Options

_BUILDING: Final = 8320035379045838440
"""An advisory lock. A node that waited for another one's build would deadlock with it."""

_log = logging.getLogger("swimring.storage")


def missing_steps(index: LateIndex) -> str:
    """Return the query for the statements that create ``index``; it has no rows if the index can be used.

    An index counts under any name, since ``CREATE TABLE ... (LIKE ...)`` and partitions name their indexes anew.
    """
    definition = f"({index.columns}) WHERE ({index.condition})"
    return f"""SELECT unnest(ARRAY[format('DROP INDEX CONCURRENTLY IF EXISTS %s.%I', relnamespace::regnamespace, name),
            format('CREATE INDEX CONCURRENTLY %I ON %s {definition}', name, oid::regclass)])
        FROM pg_class t, concat(left(relname, 50), '_{index.suffix}') AS name
        WHERE oid = ANY (ARRAY (SELECT relid::oid FROM pg_partition_tree('swimring_states')
            UNION SELECT 'swimring_states'::regclass::oid)) AND relkind = 'r'
        AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = t.oid AND indisvalid
            AND replace(pg_get_indexdef(indexrelid), '"', '') LIKE '% btree {definition}')"""


def build_index(name: str, index: LateIndex, options: Options) -> None:
    """Create ``index`` in the storage ``name``, unless another node does; or log how to. This blocks."""
    steps: list[str] = []
    connect = partial(psycopg.connect, autocommit=True, prepare_threshold=None, **options)
    try:
        with connect() as holder:
            # A pooler gives each statement outside a transaction another session, so a session's lock would never be
            # released. Under a stricter isolation this transaction would keep a snapshot, for which the build waits.
            # Both statements go at once, since between them the limit for an idle transaction would still apply.
            holder.execute(f"BEGIN ISOLATION LEVEL READ COMMITTED; {LIFT_LIMITS.format(is_local=True)}")
            if holder.execute(f"SELECT pg_try_advisory_xact_lock({_BUILDING})").fetchall() != [(True,)]:
                return
            with connect() as connection:
                if _is_own_session(connection):
                    connection.execute(LIFT_LIMITS.format(is_local=False))
                steps = [step for (step,) in connection.execute(missing_steps(index))]
                for step in steps:
                    connection.execute(step)
        if steps:
            _log.info("created the index %s in %s", index.name, name, extra={"event": "storage.indexed"})
    except (psycopg.Error, OSError) as error:
        text = f"{name} lacks the index {index.name}, so {index.cost} ({' '.join(str(error).split())})"
        remedy = f". Or the owner of the table runs, one by one: SET statement_timeout = 0; {'; '.join(steps)};"
        _log.warning("%s. The node tries again%s", text, remedy if steps else "", extra={"event": "storage.unindexed"})


def _is_own_session(connection: psycopg.Connection[Any]) -> bool:
    """Return False behind a pooler, which announces a process of its own invention. Its sessions serve others, too."""
    return connection.execute("SELECT pg_backend_pid()").fetchall() == [(connection.info.backend_pid,)]
