"""A database in memory for the durable keys of simulated nodes. Faults can delay it, or lose its messages.

A request that was sent takes effect when it arrives, even if its caller was cancelled, paused or killed meanwhile. That
needs no task: each access to the rows first applies the requests that have arrived. The clock is Trio's.

The tables are those of SQLite, in memory. So a simulation runs the statements that a node runs on a file.

Each durable key has a row, with its state, the time at which its next reminder is due, and its fence. Two more tables
hold a key's records and its entries in indexes.

`SimulatedDatabase` has the tables, and delays or loses each `request`. `SimulatedStorage` is one node's link to it.
"""

# ruff: noqa: SLF001 - the database and its links share one set of statements

import contextlib
import heapq
import itertools
import sqlite3
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Self

import trio

from swimring.errors import StorageError
from swimring.state import StateKey
from swimring.storage import Ended, Row, Save, Selection, SqliteStatements, Take
from swimring.testing.world.network.packet_faults import Latency
from swimring.testing.world.runtime.refusals import allow
from swimring.testing.world.runtime.simulation import dice

_DEFAULT_LATENCY: Final = Latency(low=0.0002, high=0.001)
_LONGEST_SILENCE: Final = 8.0
"""Seconds after which a node notices a lost message at the latest, and after which a late request has arrived."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageTrouble:
    """A fault of the link between nodes and the database."""

    away: bool = False
    latency: Latency | None = None
    loss: float = 0.0


class StoredRecord(NamedTuple):
    """One row of the table of records."""

    key: bytes
    value: bytes
    ends: float | None


class RecordTables(NamedTuple):
    """A copy of the two tables beside the rows of a `SimulatedDatabase`."""

    records: dict[tuple[str, bytes], dict[bytes, StoredRecord]]
    """By service and life, then by place."""
    entries: dict[tuple[str, str], dict[bytes, tuple[object, bytes | None]]]
    """By service and index, then by key: the ``(used, sequence)`` that the row had then, and the entry."""


class SimulatedDatabase:
    """The rows of one cluster. Each node uses them through its own `connect`.

    Attributes:
        id: the id of the storage.
        requests: the number of requests that nodes have sent.
        refused_saves: the number of saves that found another fence.
    """

    def __init__(self, seed: int) -> None:
        """Create an empty database. Its id, its delays and its losses depend on ``seed`` alone."""
        self._rng = dice("database", seed)
        self.id = self._rng.randbytes(8).hex()
        self.requests = self.refused_saves = 0
        self._before_save: Callable[[str, str], None] | None = None
        """Is called with the host and the service before a row is sent."""
        self._on_save: Callable[[str, str], None] | None = None
        """Is called with the host and the service when a row is saved."""
        self._on_commit: Callable[[str, StateKey], None] | None = None
        """Is called with the host and the key at the same moment."""
        self._in_flight: list[tuple[float, int, Callable[[], object]]] = []
        self._troubles: dict[int, tuple[StorageTrouble, Collection[str] | None]] = {}
        self._numbers = itertools.count()
        with allow("a database in memory repeats"):
            self._connection = _Connection()
        self._statements = self.connect("")
        self._statements.create_states()
        self._statements.create_records()

    def connect(self, host: str) -> SimulatedStorage:
        """Return the storage for a node on ``host``."""
        return SimulatedStorage(self, self._connection, host)

    @property
    def rows(self) -> dict[StateKey, Row]:
        """The rows of all keys as of now, by service and key."""
        self._catch_up()
        # Rows without a service are swimring's own. Its watermarks, which concern the expiry of keys, are left out.
        without_watermarks = "NOT (service = '' AND present) ORDER BY rowid"
        return {row.key: row for row in self._statements.read_rows(without_watermarks, ())}

    @property
    def tables(self) -> RecordTables:
        """The records and the entries of indexes as of now."""
        self._catch_up()
        tables = RecordTables({}, {})
        select = self._connection.execute
        for _, service, life, place, key, ends, value in select("SELECT * FROM swimring_records"):
            tables.records.setdefault((service, life), {})[place] = StoredRecord(key, value, ends)
        for _, service, key, index, sequence, used, entry in select("SELECT * FROM swimring_entries"):
            tables.entries.setdefault((service, index), {})[key] = (used, sequence), entry
        return tables

    @contextlib.contextmanager
    def inject(self, trouble: StorageTrouble, hosts: Collection[str] | None = None) -> Iterator[None]:
        """Apply ``trouble`` to the links of ``hosts``, or to all, within the block."""
        number = next(self._numbers)
        self._troubles[number] = trouble, hosts
        try:
            yield
        finally:
            del self._troubles[number]

    # ------------------------------------------------------------------------ for a simulation that skips idle time

    @property
    def _has_trouble(self) -> bool:
        """Whether a fault is in force."""
        return bool(self._troubles)

    def _due_rows(self, *, after: float) -> list[tuple[float, StateKey]]:
        """Return the keys whose rows are due later than ``after``, each with that virtual time, the earliest first."""
        self._catch_up()
        statement = "SELECT due, service, key FROM swimring_states WHERE due > ? ORDER BY due"
        return [(due, (service, key)) for due, service, key in self._connection.execute(statement, (after,))]

    def _record_use(self, key: StateKey) -> None:
        """Set the last use in the row of ``key`` to now, as its owner would have done during skipped time."""
        self._catch_up()
        row = "service = :service AND key = :key"
        values = {"service": key[0], "key": key[1], "now": trio.current_time()}
        # An index entry is current if its stamp, (sequence, used), equals that of the row. Current entries get the new
        # time too, or they would look outdated.
        stamp = f"(sequence, used) IN (SELECT sequence, used FROM swimring_states WHERE {row} AND present)"  # noqa: S608
        self._connection.execute(f"UPDATE swimring_entries SET used = :now WHERE {row} AND {stamp}", values)  # noqa: S608
        self._connection.execute(f"UPDATE swimring_states SET used = :now WHERE {row} AND present", values)  # noqa: S608

    # ------------------------------------------------------------------------------------------------------ the link

    async def request[T](self, host: str, work: Callable[[], T]) -> T:
        """Send a request from ``host``, which runs ``work`` when it arrives, and wait for the answer."""
        await trio.lowlevel.checkpoint()
        self.requests += 1
        if self._is_away(host):
            await trio.sleep(self._draw_delay(host))
            raise StorageError(SimulatedStorage.name, "the connection was refused", maybe_executed=False)
        results: list[T] = []
        if self._is_lost(host):
            if self._rng.random() < 0.5:  # only the connection is lost, and the request is still in a buffer
                self._send(self._draw_silence(), work)
        else:
            await trio.sleep_until(self._send(self._draw_delay(host), lambda: results.append(work())))
            self._catch_up()
            await trio.sleep(self._draw_delay(host))
            if not (self._is_away(host) or self._is_lost(host)):
                return results[0]
        await trio.sleep(self._draw_silence())
        raise StorageError(SimulatedStorage.name, "the connection was lost", maybe_executed=True)

    def _send(self, delay: float, work: Callable[[], object]) -> float:
        arrival = trio.current_time() + delay
        heapq.heappush(self._in_flight, (arrival, next(self._numbers), work))
        return arrival

    def _catch_up(self) -> None:
        """Apply the requests that have arrived by now, each with the database's clock at its time of arrival."""
        now = trio.current_time()
        while self._in_flight and self._in_flight[0][0] <= now:
            self._connection.clock.now, _, work = heapq.heappop(self._in_flight)
            work()
        self._connection.clock.now = now

    def _troubles_of(self, host: str) -> list[StorageTrouble]:
        return [trouble for trouble, hosts in self._troubles.values() if hosts is None or host in hosts]

    def _is_away(self, host: str) -> bool:
        return any(trouble.away for trouble in self._troubles_of(host))

    def _is_lost(self, host: str) -> bool:
        return any(self._rng.random() < trouble.loss for trouble in self._troubles_of(host))

    def _draw_delay(self, host: str) -> float:
        latencies = [trouble.latency for trouble in self._troubles_of(host) if trouble.latency] or [_DEFAULT_LATENCY]
        return sum(self._rng.uniform(latency.low, latency.high) for latency in latencies)

    def _draw_silence(self) -> float:
        return _LONGEST_SILENCE * self._rng.random() ** 6  # mostly a reset at once, seldom a long wait

    # ------------------------------------------------------------------------------- the rows, when a request arrives

    def read(self, key: StateKey) -> Row | None:
        """Return the row of ``key``."""
        return self._statements.read_row(key)

    def take(self, take: Take) -> Row | None:
        """Apply one item of `Storage.take`."""
        return self._statements.take_row(take)

    def accepts(self, save: Save, row: Row | None) -> bool:
        """Return whether ``save`` may replace ``row``."""
        if row is None:
            return save.may_insert
        return row.fence == save.fence and save.follows <= row.sequence <= save.sequence

    def save(self, save: Save) -> bool:
        """Apply one item of `Storage.save`."""
        return self._statements.save_row(save)

    def select(self, service: str, selection: Selection, after: bytes | None, prefix: bytes) -> Iterator[Row]:
        """Yield the rows of a scan."""
        condition, values = SqliteStatements.condition(selection)
        condition = f"service = :service AND {condition} ORDER BY key"
        for row in self._statements.read_rows(condition, {**values, "service": service}):
            if row.key[1].startswith(prefix) and (after is None or row.key[1] > after):
                yield row

    def purge(self, key: StateKey, ended: Ended) -> bool:
        """Apply one item of `Storage.purge`."""
        return self._statements.purge_row(key, ended)


@dataclass(slots=True)
class _Clock:
    now: float = 0.0


class _Connection(sqlite3.Connection):
    """An empty database in memory, whose statements read `clock` in place of the clock of the machine."""

    def __init__(self) -> None:
        super().__init__(":memory:", isolation_level=None, check_same_thread=False)
        # The function must not refer to the connection: the garbage collector cannot see that cycle.
        clock = self.clock = _Clock()
        self.create_function("simulated_now", 0, lambda: clock.now, deterministic=True)

    def __del__(self) -> None:
        self.close()

    def execute(self, statement: str, values: Any = (), /) -> sqlite3.Cursor:
        return super().execute(statement.replace(SqliteStatements.CLOCK, "simulated_now()"), values)

    def executemany(self, statement: str, rows: Any, /) -> sqlite3.Cursor:
        return super().executemany(statement.replace(SqliteStatements.CLOCK, "simulated_now()"), rows)


class SimulatedStorage(SqliteStatements):
    """The link of one node to a `SimulatedDatabase`. See `RecordStorage`."""

    kind = "simulated"
    name = "simulated"

    def __init__(self, database: SimulatedDatabase, connection: sqlite3.Connection, host: str) -> None:
        super().__init__("")
        self.id = database.id
        self._database = database
        self._reader = self._writer = connection
        self._host = host

    async def __aenter__(self) -> Self:
        await trio.lowlevel.checkpoint()
        if self._database._is_away(self._host):
            raise StorageError(self.name, "the connection was refused", maybe_executed=False)
        return self

    async def __aexit__(self, *error: object) -> None:
        pass

    async def prepare_records(self) -> None:
        """See `RecordStorage.prepare_records`. The tables exist from the start."""
        await trio.lowlevel.checkpoint()

    async def save(self, saves: Sequence[Save], /) -> list[bool]:
        """See `Storage.save`."""
        if self._database._before_save is not None:
            for service in dict.fromkeys(save.key[0] for save in saves):
                self._database._before_save(self._host, service)
        return await super().save(saves)

    async def _has_index(self, index: object) -> bool:  # noqa: ARG002 - the tables have all
        return True

    async def _read[T](self, work: Callable[[], T]) -> T:
        return await self._database.request(self._host, work)

    async def _commit[T](self, work: Callable[[], T]) -> T:
        return await self._database.request(self._host, work)

    def save_row(self, save: Save) -> bool:
        """Save a row, and report the outcome to the simulated database."""
        is_saved = super().save_row(save)
        self._database.refused_saves += not is_saved
        if is_saved and self._database._on_commit is not None:
            self._database._on_commit(self._host, save.key)
        if is_saved and self._database._on_save is not None:
            self._database._on_save(self._host, save.key[0])
        return is_saved
