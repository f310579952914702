"""Lets a test stop one shard of a simulated database, to check that the keys on the other shards go on working.

The shards share the tables of that database, and differ only in whether they answer. A key's shard follows from its
checksum, unless the test has moved it.
"""

from __future__ import annotations

import zlib
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

import trio

from swimring.storage import Due, Portion
from swimring.storage.builtin import DUE_WITHIN
from swimring.testing.world.storage.database import SimulatedStorage

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence

    from swimring.identity import Fence
    from swimring.state import StateKey
    from swimring.storage import Page, Row, Save, Selection, Span, Take
    from swimring.testing.world.storage.database import SimulatedDatabase


T = TypeVar("T")
Item = TypeVar("Item")
Result = TypeVar("Result")


class Shards:
    """Assigns keys to shards, and holds back the statements for those that are stopped."""

    def __init__(self, *names: str) -> None:
        self._names = names
        self._moved: dict[StateKey, str] = {}
        self._stopped: dict[str, trio.Event] = {}

    def name_of(self, key: StateKey) -> str:
        """Return the shard that has a key."""
        return self._moved.get(key) or self._names[zlib.crc32(key[1]) % len(self._names)]

    def move(self, key: StateKey, name: str) -> None:
        """Give a key to the shard ``name``."""
        self._moved[key] = name

    @contextmanager
    def stopped(self, name: str) -> Iterator[None]:
        """Let a shard answer no new statement within the block."""
        self._stopped[name] = trio.Event()
        try:
            yield
        finally:
            self._stopped.pop(name).set()

    def is_running(self, name: str) -> bool:
        """Return whether a shard answers."""
        return name not in self._stopped

    async def wait_running(self, name: str | None = None) -> None:
        """Wait until a shard has answered; without a name, until each one has."""
        for shard in self._names if name is None else [name]:
            if shard in self._stopped:
                await self._stopped[shard].wait()

    async def route(
        self, send: Callable[[list[Item]], Awaitable[list[Result]]], batch: Mapping[StateKey, Item]
    ) -> list[Result]:
        """Send each shard its part of a batch. So a batch without a result may have taken effect on some shards."""
        parts: dict[str, list[StateKey]] = {}
        for key in batch:
            parts.setdefault(self.name_of(key), []).append(key)
        results: dict[StateKey, Result] = {}
        for name, keys in parts.items():
            await self.wait_running(name)
            results.update(zip(keys, await send([batch[key] for key in keys]), strict=True))
        return [results[key] for key in batch]


class ShardedStorage(SimulatedStorage):
    """The link of one node to a database with `Shards`. A statement that names no key needs all of them."""

    has_atomic_records = False

    def __init__(self, database: SimulatedDatabase, host: str, shards: Shards) -> None:
        super().__init__(database, database._connection, host)
        self._shards = shards
        self._direct = SimulatedStorage(database, database._connection, host)

    def shard_of(self, key: StateKey, /) -> str:
        return self._shards.name_of(key)

    async def take(self, takes: Sequence[Take], /) -> list[Row | None]:
        return await self._shards.route(self._direct.take, {take.key: take for take in takes})

    async def save(self, saves: Sequence[Save], /) -> list[bool]:
        return await self._shards.route(self._direct.save, {save.key: save for save in saves})

    async def fences(self, keys: Sequence[StateKey], /) -> list[Fence | None]:
        return await self._shards.route(self._direct.fences, {key: key for key in keys})

    async def rows_of(self, keys: Sequence[StateKey], /) -> list[Row | None]:
        return await self._shards.route(self._direct.rows_of, {key: key for key in keys})

    async def read_records(self, service: str, life: bytes, span: Span, /) -> Portion:
        """Read the first record and the others at two moments, as a database without snapshots may."""
        await self._shards.wait_running(None if span.key is None else self.shard_of((service, span.key)))
        first = await self._direct.read_records(service, life, replace(span, limit=1))
        if first.after is None or span.limit == 1:
            return first
        others = await self._direct.read_records(service, life, span.behind(first.after, limit=span.limit - 1))
        return Portion([*first.items, *others.items], others.after)

    async def scan(self, service: str, selection: Selection, /, **options: Any) -> Page:
        if not (isinstance(selection, Due) and selection.in_any_order):
            return await super().scan(service, selection, **options)
        with trio.move_on_after(DUE_WITHIN):
            await self._shards.wait_running()
        page = await self._direct.scan(service, selection, **options)
        return replace(page, rows=[row for row in page.rows if self._shards.is_running(self.shard_of(row.key))])

    async def _read(self, work: Callable[[], T]) -> T:
        await self._shards.wait_running()
        return await super()._read(work)

    async def _commit(self, work: Callable[[], T]) -> T:
        await self._shards.wait_running()
        return await super()._commit(work)
