"""The tables of records and indexes in SQLite, and the statements that write them. See `RecordStorage`."""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING, Final, TypeVar

from swimring.state import HEAD, RecordEdit, end_of

from .interface import PAGE_ROWS
from .sql_records import IS_CURRENT, OURS, SqlRecords

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Mapping, Sequence

    from swimring.state import StateKey

    from .interface import Ended
    from .record_interface import Reindex
    from .sql import Values

T = TypeVar("T")

NOW: Final = "((julianday('now') - 2440587.5) * 86400.0)"
_SCHEMA: Final = (
    """CREATE TABLE swimring_records (
    cluster TEXT NOT NULL, service TEXT NOT NULL, life BLOB NOT NULL, place BLOB NOT NULL,
    key BLOB NOT NULL, ends REAL, value BLOB NOT NULL, PRIMARY KEY (cluster, service, life, place))""",
    "CREATE INDEX swimring_records_ends ON swimring_records (cluster, service, ends) WHERE ends IS NOT NULL",
    """CREATE TABLE swimring_entries (
    cluster TEXT NOT NULL, service TEXT NOT NULL, key BLOB NOT NULL, name TEXT NOT NULL,
    sequence INTEGER NOT NULL, used REAL NOT NULL, entry BLOB, PRIMARY KEY (cluster, service, key, name))""",
    """CREATE INDEX swimring_entries_order ON swimring_entries (cluster, service, name, entry)
    WHERE name <> '' AND entry IS NOT NULL""",
    f"""CREATE VIEW swimring_fields AS SELECT e.cluster, e.service,
    json_extract(CAST(entry AS TEXT), '$[0]') AS key, json_extract(CAST(entry AS TEXT), '$[1]') AS fields
    FROM swimring_entries e, swimring_states s WHERE name = '' AND entry IS NOT NULL AND {IS_CURRENT}""",
)
_RECORD: Final = "(cluster, service, life, place) = (?, ?, ?, ?)"
_PUT_RECORD: Final = f"""INSERT INTO swimring_records VALUES (?, ?, ?, ?, ?, {NOW} + ?, ?)
    ON CONFLICT (cluster, service, life, place) DO UPDATE SET ends = excluded.ends, value = excluded.value"""
_PUT_ENTRY: Final = """INSERT INTO swimring_entries SELECT cluster, service, key, ?, sequence, used, ?
    FROM swimring_states WHERE (cluster, service, key, sequence) = (?, ?, ?, ?)
    ON CONFLICT (cluster, service, key, name)
    DO UPDATE SET sequence = excluded.sequence, used = excluded.used, entry = excluded.entry"""
_ENDED: Final = f"""(SELECT rowid AS id, life, place FROM swimring_records
    WHERE {OURS} AND ends <= {NOW} ORDER BY ends LIMIT {PAGE_ROWS}) h"""
_BEHIND_HEAD: Final = f"{OURS} AND r.life = h.life AND r.place > x''"
_SWEEP: Final = (
    f"SELECT r.rowid FROM {_ENDED} CROSS JOIN swimring_records r WHERE h.place = x'' AND {_BEHIND_HEAD}",
    f"SELECT id FROM {_ENDED} WHERE place <> x'' OR NOT EXISTS (SELECT 1 FROM swimring_records r WHERE {_BEHIND_HEAD})",
)


class SqliteRecords(SqlRecords):
    """The part of `SqliteStorage` that writes records and entries."""

    ENDS_IN = f"(ends - {NOW})"

    _writer: sqlite3.Connection

    @abstractmethod
    async def _commit(self, work: Callable[[], T]) -> T:
        """Run ``work`` in a transaction of the writing thread."""

    async def prepare_records(self) -> None:
        """See `RecordStorage.prepare_records`."""
        exists = "SELECT 1 FROM sqlite_master WHERE name = 'swimring_records'"

        def create() -> None:
            if not self._writer.execute(exists).fetchall():  # another process may have been quicker
                for statement in _SCHEMA:
                    self._writer.execute(statement)

        if not await self._query(exists, {}):
            await self._commit(create)

    async def write_heads(self, service: str, lives: Mapping[bytes, bytes], ends_in: float, /) -> None:
        """See `RecordStorage.write_heads`."""

        def write() -> None:
            for life, key in lives.items():
                self._put_records((service, key), [RecordEdit(life, HEAD, b"", ends_in)])

        await self._commit(write)

    async def stage_records(self, key: StateKey, life: bytes, edits: Sequence[RecordEdit], ends_in: float, /) -> bool:
        """See `RecordStorage.stage_records`."""

        def stage() -> bool:
            renew = f"UPDATE swimring_records SET ends = {NOW} + ? WHERE {_RECORD} AND ends > {NOW}"
            is_claimed = self._writer.execute(renew, (ends_in, self._cluster, key[0], life, HEAD)).rowcount > 0
            self._put_records(key, edits if is_claimed else ())
            return is_claimed

        return await self._commit(stage)

    async def sweep_records(self, service: str, /) -> int:
        """See `RecordStorage.sweep_records`."""
        values = {"cluster": self._cluster, "service": service}
        if not await self._query(f"SELECT 1 FROM {_ENDED} LIMIT 1", values):  # an idle node takes no lock
            return 0
        deletes = [f"DELETE FROM swimring_records WHERE rowid IN ({rows} LIMIT {PAGE_ROWS})" for rows in _SWEEP]
        return await self._commit(lambda: sum(self._writer.execute(one, values).rowcount for one in deletes))

    async def purge_lives(self, lives: Mapping[StateKey, bytes], ended: Ended, /) -> int:
        """See `RecordStorage.purge_lives`."""
        condition, parameters = self.condition(ended)

        def purge_one(key: StateKey, life: bytes) -> bool:
            its, values = f"{OURS} AND key = :key", {"cluster": self._cluster, "service": key[0], "key": key[1]}
            delete = f"DELETE FROM swimring_states WHERE {its} AND {condition}"
            if not self._writer.execute(delete, {**parameters, **values}).rowcount:
                return False
            self._writer.execute(f"DELETE FROM swimring_entries WHERE {its}", values)
            self._put_records(key, [end_of(life)] if life else ())
            return True

        return await self._commit(lambda: sum(purge_one(*one) for one in lives.items()))

    async def write_entries(self, writes: Sequence[Reindex], /) -> None:
        """See `RecordStorage.write_entries`."""

        def write() -> None:
            for one in writes:
                self._put_entries(*one)

        await self._commit(write)

    async def _delete(self, table: str, selection: str, values: Values) -> int:
        statement = f"DELETE FROM {table} WHERE rowid IN (SELECT rowid FROM {table} e WHERE {selection})"
        return await self._commit(lambda: self._writer.execute(statement, values).rowcount)

    # --------------------------------------------------------------------------------------- in the writing thread

    def _put_records(self, key: StateKey, edits: Sequence[RecordEdit]) -> None:
        ours = self._cluster, key[0]
        puts = [(*ours, life, place, key[1], ends, value) for life, place, value, ends in edits if value is not None]
        self._writer.executemany(_PUT_RECORD, puts)
        if deletes := [(*ours, edit.life, edit.place) for edit in edits if edit.value is None]:
            self._writer.executemany(f"DELETE FROM swimring_records WHERE {_RECORD}", deletes)

    def _put_entries(self, key: StateKey, sequence: int, entries: Mapping[str, bytes | None]) -> None:
        self._writer.executemany(_PUT_ENTRY, [(*entry, self._cluster, *key, sequence) for entry in entries.items()])
