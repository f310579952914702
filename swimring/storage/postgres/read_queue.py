"""Lets concurrent reads share round trips on one connection: pipelining, with a leader as in a group commit.

Reads of the same statement wait in one *line*. The first of a line sends the next ones along, and hands out their rows.
The lines take turns, so a listing never waits for a long line of slow searches::

    line of records    A B C D          sent     A B C       X Y       C D
    line of searches   X Y              rows     A B -       X Y       C D      the server had no time left for C

Invariant: a read gets only rows of a pipeline that was sent after the read began, and only the error of its own
statement. So a read that was sent along and has got no rows keeps its place, also if the leader fails or is cancelled.
"""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Generic, TypeAlias, TypeVar

import trio

from swimring.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from .values import BoundStatement

T = TypeVar("T")

TakeReads: TypeAlias = "Callable[[int], Sequence[BoundStatement]]"
"""Returns at most so many reads for a pipeline."""


@dataclass(eq=False, slots=True)
class _Read(Generic[T]):
    query: BoundStatement
    woken: trio.Event = field(default_factory=trio.Event)
    """Set when the read has its outcome, or is the leader."""
    outcome: T | StorageError | None = None


class ReadQueue(Generic[T]):
    """The reads that wait for one connection. Each belongs to a waiting task, so its callers bound the queue."""

    def __init__(self, send: Callable[[TakeReads], Awaitable[Sequence[T]]]) -> None:
        """``send`` takes reads once it has a connection. It returns the answers of the first, and of some next ones."""
        self._send = send
        self._lines: dict[bytes, dict[_Read[T], None]] = {}
        """By the name of the statement, in the order of their turns. No line is empty."""
        self._leader: _Read[T] | None = None

    async def read(self, query: BoundStatement) -> T:
        """Return the answer to ``query``; raises `StorageError`."""
        read = _Read[T](query)
        self._lines.setdefault(query.statement.name, {})[read] = None
        try:
            if self._leader is None:
                self._leader = read
            else:
                await read.woken.wait()
            if self._leader is read:
                await self._send_line(self._lines[query.statement.name])
        finally:
            self._remove(read)
            if self._leader is read:
                self._choose_leader(last_line=query.statement.name)
        outcome = read.outcome
        assert outcome is not None
        if isinstance(outcome, StorageError):  # each task needs an exception of its own
            raise type(outcome)(outcome.name, outcome.reason, maybe_executed=False)
        return outcome

    async def _send_line(self, line: dict[_Read[T], None]) -> None:
        sent: list[_Read[T]] = []

        def take(most: int) -> list[BoundStatement]:
            sent.extend(itertools.islice(line, most))
            return [read.query for read in sent]

        try:
            answers = await self._send(take)
        except StorageError as error:
            if sent:
                raise
            # No server was found. If each read searched in turn, the last ones would time out without that cause.
            for read in list(itertools.chain.from_iterable(self._lines.values())):
                self._end(read, error)
        else:
            for read, answer in zip(sent, answers, strict=False):
                self._end(read, answer)

    def _end(self, read: _Read[T], outcome: T | StorageError) -> None:
        self._remove(read)
        read.outcome = outcome
        read.woken.set()

    def _remove(self, read: _Read[T]) -> None:
        name = read.query.statement.name
        line = self._lines.get(name, {})
        if read in line:
            del line[read]
            if not line:
                del self._lines[name]

    def _choose_leader(self, *, last_line: bytes) -> None:
        if last_line in self._lines:
            self._lines[last_line] = self._lines.pop(last_line)
        self._leader = next(itertools.chain.from_iterable(self._lines.values()), None)
        if self._leader is not None:
            self._leader.woken.set()
