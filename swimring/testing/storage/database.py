"""A database in memory for the durable keys of simulated nodes. It is late, is away, and loses requests and answers.

A request that was sent takes effect when it arrives, even if its caller was cancelled, paused or killed meanwhile. That
needs no task: each access to the rows first applies the requests that have arrived. The clock is Trio's.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, Self, TypeVar

import trio

from swimring.errors import StorageError
from swimring.identity import MAX_KEY_BYTES
from swimring.state import HEAD, RecordEdit, Span, end_of
from swimring.storage import PAGE_BYTES, PAGE_ROWS, Due, Ended, Existing, Item, Page, Row
from swimring.testing.network.packet_faults import Latency
from swimring.testing.runtime.simulation import dice

from .record_tables import RecordTables, portion_of

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from swimring.identity import Fence
    from swimring.state import StateKey
    from swimring.storage import Portion, Reindex, Save, Selection, Take

T = TypeVar("T")
One = TypeVar("One")

_DEFAULT_LATENCY: Final = Latency(low=0.0002, high=0.001)
_LONGEST_SILENCE: Final = 8.0
"""Seconds after which a node notices a lost message at the latest, and after which a late request has arrived."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageTrouble:
    """A fault of the link between nodes and the database."""

    away: bool = False
    latency: Latency | None = None
    loss: float = 0.0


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
        self._rows: dict[StateKey, tuple[float, Row]] = {}  # with the time to which age and due_in refer
        self._in_flight: list[tuple[float, int, Callable[[], object]]] = []
        self._troubles: dict[int, tuple[StorageTrouble, Collection[str] | None]] = {}
        self._numbers = itertools.count()
        self._now = 0.0
        self._tables = RecordTables(lambda: self._now, self._stamp)

    def connect(self, host: str) -> SimulatedStorage:
        """Return the storage for a node on ``host``."""
        return SimulatedStorage(self, self._tables, host)

    @property
    def rows(self) -> dict[StateKey, Row]:
        """All rows as of now, by service and key."""
        self._catch_up()
        return {key: row for key in self._rows if (row := self.read(key))}

    @property
    def tables(self) -> RecordTables:
        """The records and the entries of indexes as of now."""
        self._catch_up()
        return self._tables

    @contextlib.contextmanager
    def inject(self, trouble: StorageTrouble, hosts: Collection[str] | None = None) -> Iterator[None]:
        """Apply ``trouble`` to the links of ``hosts``, or to all, within the block."""
        number = next(self._numbers)
        self._troubles[number] = trouble, hosts
        try:
            yield
        finally:
            del self._troubles[number]

    # ------------------------------------------------------------------------------------------------------ the link

    async def request(self, host: str, work: Callable[[], T]) -> T:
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
        now = trio.current_time()
        while self._in_flight and self._in_flight[0][0] <= now:
            self._now, _, work = heapq.heappop(self._in_flight)
            work()
        self._now = now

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
        if key not in self._rows:
            return None
        saved_at, row = self._rows[key]
        passed = self._now - saved_at
        return replace(row, age=row.age + passed, due_in=None if row.due_in is None else row.due_in - passed)

    def _stamp(self, key: StateKey) -> object:
        saved_at, row = self._rows.get(key, (0.0, None))
        return row and (saved_at, row.sequence)

    def take(self, take: Take) -> Row | None:
        """Apply one item of `Storage.take`."""
        row = self.read(take.key)
        if row is None or take.fence <= row.fence or (take.unless_due_later and (row.due_in or 0) > 0):
            return row
        saved_at, saved = self._rows[take.key]
        self._rows[take.key] = saved_at, replace(saved, fence=take.fence)
        return self.read(take.key)

    def accepts(self, save: Save, row: Row | None) -> bool:
        """Return whether ``save`` may replace ``row``."""
        return save.may_insert if row is None else row.fence == save.fence and row.sequence <= save.sequence

    def save(self, save: Save) -> bool:
        """Apply one item of `Storage.save`."""
        if not self.accepts(save, self.read(save.key)):
            self.refused_saves += 1
            return False
        self._rows[save.key] = self._now, Row(
            key=save.key, fence=save.fence, sequence=save.sequence, exists=save.exists,
            age=save.age, due_in=save.due_in, content=save.content,
        )  # fmt: skip
        self._tables.write_records(save.key, save.records)
        self._tables.write_entries(save.key, save.entries or {})
        return True

    def select(self, service: str, selection: Selection, after: bytes | None, prefix: bytes) -> Iterator[Row]:
        """Yield the rows of a scan."""
        for key in sorted(key for of, key in self._rows if of == service and key.startswith(prefix)):
            if (after is None or key > after) and (row := self.read((service, key))) and _selects(selection, row):
                yield row

    def purge(self, key: StateKey, ended: Ended) -> bool:
        """Apply one item of `Storage.purge`."""
        row = self.read(key)
        return row is not None and _selects(ended, row) and bool(self._rows.pop(key))


def _behind(after: bytes | None) -> Span:
    return Span(first=b"" if after is None else after + b"\0", end=b"\xff" * (MAX_KEY_BYTES + 1), limit=PAGE_ROWS)


def _selects(selection: Selection, row: Row) -> bool:
    match selection:
        case Existing(expire_after=seconds):
            return row.exists and (row.due_in is not None or row.age < seconds)
        case Due(within=seconds):
            return row.due_in is not None and row.due_in <= seconds
        case Ended(deleted_for=deleted, unused_for=unused):
            return row.due_in is None and (row.age >= unused or (not row.exists and row.age >= deleted))


class SimulatedStorage:
    """The link of one node to a `SimulatedDatabase`. Opening always succeeds. See `RecordStorage`."""

    kind = "simulated"
    name = "simulated"

    def __init__(self, database: SimulatedDatabase, tables: RecordTables, host: str) -> None:
        self.id = database.id
        self._database = database
        self._tables = tables
        self._host = host

    async def __aenter__(self) -> Self:
        await trio.lowlevel.checkpoint()
        return self

    async def __aexit__(self, *error: object) -> None:
        pass

    async def take(self, takes: Sequence[Take], /) -> list[Row | None]:
        """See `Storage.take`."""
        return await self._each(self._database.take, takes)

    async def save(self, saves: Sequence[Save], /) -> list[bool]:
        """See `Storage.save`."""
        return await self._each(self._database.save, saves)

    async def fences(self, keys: Sequence[StateKey], /) -> list[Fence | None]:
        """See `Storage.fences`."""
        return [row.fence if row else None for row in await self._each(self._database.read, keys)]

    async def purge(self, keys: Sequence[StateKey], ended: Ended, /) -> int:
        """See `Storage.purge`."""
        return sum(await self._each(lambda key: self._database.purge(key, ended), keys))

    async def scan(
        self,
        service: str,
        selection: Selection,
        /,
        *,
        after: bytes | None = None,
        prefix: bytes = b"",
        limit: int = PAGE_ROWS,
        contents: bool = False,
    ) -> Page:
        """See `Storage.scan`."""

        def read_page() -> Page:
            rows, size = [], 0
            for row in self._database.select(service, selection, after, prefix):
                rows.append(row if contents else replace(row, content=b""))
                size += len(rows[-1].content)
                if len(rows) == limit or size >= PAGE_BYTES:
                    return Page(rows=rows, after=row.key[1])
            return Page(rows=rows, after=None)

        return await self._database.request(self._host, read_page)

    # ------------------------------------------------------------------------------------------- records and indexes

    async def prepare_records(self) -> None:
        """See `RecordStorage.prepare_records`."""
        await trio.lowlevel.checkpoint()

    async def read_records(self, service: str, life: bytes, span: Span, /) -> Portion:
        """See `RecordStorage.read_records`."""
        return await self._portion(lambda: self._tables.items(service, life), span)

    async def count_records(self, service: str, life: bytes, after: bytes, /) -> tuple[int, bytes | None]:
        """See `RecordStorage.count_records`."""
        items = await self._database.request(self._host, lambda: self._tables.items(service, life))
        return sum(item.place > after for item in items), None

    async def read_lives(self, service: str, after: bytes | None, /) -> Portion:
        """See `RecordStorage.read_lives`."""

        def lives() -> Iterator[Item]:
            for life in [life for of, life in self._tables.records if of == service]:
                first = min(self._tables.items(service, life), key=lambda item: item.place)
                row = self._database.read((service, first.key)) if first.ends_in is None else None
                yield Item(life, first.key, None if row is None else row.content, first.ends_in)

        return await self._portion(lives, _behind(after))

    async def write_heads(self, service: str, lives: Mapping[bytes, bytes], ends_in: float, /) -> None:
        """See `RecordStorage.write_heads`."""
        heads = [((service, key), [RecordEdit(life, HEAD, b"", ends_in)]) for life, key in lives.items()]
        await self._each(lambda head: self._tables.write_records(*head), heads)

    async def stage_records(self, key: StateKey, life: bytes, edits: Sequence[RecordEdit], ends_in: float, /) -> bool:
        """See `RecordStorage.stage_records`."""

        def stage() -> bool:
            if is_claimed := self._tables.is_claimed(key[0], life):
                self._tables.write_records(key, [RecordEdit(life, HEAD, b"", ends_in), *edits])
            return is_claimed

        return await self._database.request(self._host, stage)

    async def sweep_records(self, service: str, /) -> int:
        """See `RecordStorage.sweep_records`."""
        return await self._database.request(self._host, lambda: self._tables.sweep(service))

    async def purge_lives(self, lives: Mapping[StateKey, bytes], ended: Ended, /) -> int:
        """See `RecordStorage.purge_lives`."""

        def purge(key: StateKey) -> bool:
            if is_purged := self._database.purge(key, ended):
                self._tables.write_records(key, [end_of(lives[key])] if lives[key] else [])
                self._tables.drop_entries(*key)
            return is_purged

        return sum(await self._each(purge, lives))

    async def read_entries(self, service: str, index: str, span: Span, existing: Existing, /) -> Portion:
        """See `RecordStorage.read_entries`."""

        def entries() -> Iterator[Item]:
            for key, (_, entry) in self._tables.entries.get((service, index), {}).items():
                if entry is not None and span.first <= entry < span.end:
                    row = self._database.read((service, key))
                    counts = row and _selects(existing, row) and self._tables.is_current(index, row.key)
                    yield Item(entry, key, row.content if row and counts else None)

        return await self._portion(entries, span)

    async def read_unindexed(self, service: str, indexes: Collection[str], after: bytes | None, /) -> Portion:
        """See `RecordStorage.read_unindexed`."""

        def rows() -> Iterator[Item]:
            for row in self._database.select(service, Existing(), after, b""):
                if not all(self._tables.is_current(index, row.key) for index in indexes):
                    yield Item(row.key[1], row.key[1], row.content, sequence=row.sequence)

        return await self._portion(rows, _behind(after))

    async def write_entries(self, writes: Sequence[Reindex], /) -> None:
        """See `RecordStorage.write_entries`."""

        def write(one: Reindex) -> None:
            if (row := self._database.read(one.key)) is not None and row.sequence == one.sequence:
                self._tables.write_entries(one.key, one.entries)

        await self._each(write, writes)

    async def drop_entries(self, service: str, after: bytes | None, /) -> bytes | None:  # noqa: ARG002 - all at once
        """See `RecordStorage.drop_entries`."""
        await self._database.request(self._host, lambda: self._tables.drop_entries(service))
        return None

    async def _portion(self, items: Callable[[], Iterable[Item]], span: Span) -> Portion:
        return await self._database.request(self._host, lambda: portion_of(items(), span))

    async def _each(self, apply: Callable[[One], T], items: Iterable[One]) -> list[T]:
        sent = list(items)
        return await self._database.request(self._host, lambda: [apply(item) for item in sent])
