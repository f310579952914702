"""Brings the items of a service, such as the messages of `Topics`, from their owners to the readers on one node.

Topics are spread over *partitions*, each of which is a key with an owner. A reader selects topics by *filters*, such as
``sport/+``. However many readers a node has, each item should cross the network to it only once:

    owner of a partition ──`Feed`──> `FeedHub` ──> `FeedLog` ──> readers

A `Feed` is a stream from one partition, with the filters that this node needs there. The `FeedHub`, one for each node
and service, keeps the feeds open and reopens those that break. It puts each item into the logs whose filters match. All
readers with the same filters share one `FeedLog`. `Topics` and `Presence` have subclasses of all three.

A `Line` is a position in the messages of a partition, so that a reopened stream goes on where the last one ended. A
*gap* is an item which says that messages may be missing. A topic's first ``levels`` levels decide its partition.

A new log first waits in `Feed.waiting` of each partition that it needs. When the stream there has its filters and has
caught up, the log moves to `Feed.logs`, and that partition is *confirmed*. The readers begin when all are.

This module needs Trio. A service imports it only when a node opens its hub, so that clients work without Trio.
"""

import random
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from types import TracebackType
from typing import Any, Final, NamedTuple

import trio

from swimring import HandlerFailed, LocalProtocolError, NodeClosed, SwimringError
from swimring.service.recipe_interface import is_lasting_refusal, start_clean

from .backoff import JitteredBackoff
from .topic_filters import FilterTree, partitions_of
from .topic_log import FeedItem, Line, merge


class HubItem(NamedTuple):
    """An item of a feed, with its partition."""

    partition: int
    item: FeedItem


type OpenFeed = Callable[[int, list[str], Line | None], AbstractAsyncContextManager[AsyncIterator[FeedItem]]]
"""Opens the feed of a partition: the items that match the filters and come after the line; None: from here on."""


class FeedLog:
    """What all readers with the same filters share. A subclass keeps the items."""

    def __init__(self, filters: frozenset[str], *, levels: int) -> None:
        self.filters: Final = filters
        self.partitions: Final = sorted(partitions_of(filters, levels=levels))
        self.feeds: Final[dict[int, Feed[Any]]] = {}
        """By partition, the feed that fills this log."""
        self.unconfirmed: Final = set(self.partitions)
        """Partitions that do not send their items yet."""
        self.ready: Final = trio.Event()
        self.changed: Final = trio.lowlevel.ParkingLot()
        """Where readers wait."""
        self.readers = 0
        self._failure: tuple[Exception, TracebackType | None] | None = None
        """Why no further item arrives, with its first traceback: each reader's raise would lengthen it."""

    def put(self, item: HubItem) -> None:
        """Add an item."""
        raise NotImplementedError

    def confirm(self, partition: int) -> None:
        """Note that all further items of ``partition`` arrive."""
        self.unconfirmed.discard(partition)
        if not self.unconfirmed:
            self.ready.set()

    def fail(self, error: Exception) -> None:
        """Raise ``error`` at all readers."""
        self._failure = error, error.__traceback__
        self.ready.set()
        self.changed.unpark_all()

    def check_open(self) -> None:
        """Check that further items can arrive.

        Raises:
            NodeClosed: the node has left.
            Exception: a partition has refused to send its items, because middleware has raised this.
        """
        if self._failure is not None:
            error, trace = self._failure
            raise error.with_traceback(trace)


class BlockWaits:
    """Lets the tasks of one reader's ``async with`` block wait for a log, and wakes them when that block ends.

    The log itself stays open while other blocks read it, so it would not end their waits.
    """

    def __init__(self, changed: trio.lowlevel.ParkingLot) -> None:
        self._changed = changed
        self._waiting = 0
        self._has_ended = False

    async def wait_changed(self) -> None:
        """Wait until the log may have changed; raises `LocalProtocolError` after the end of the block."""
        if self._has_ended:
            raise _block_ended()
        self._waiting += 1
        try:
            await self._changed.park()
        finally:
            self._waiting -= 1

    def close(self) -> None:
        """End the block."""
        self._has_ended = True
        if self._waiting:  # else each block that ends would wake the readers of all others
            self._changed.unpark_all()


def _block_ended() -> LocalProtocolError:
    return LocalProtocolError("this iterator has ended with its block: iterate inside the block")


class Feed[L: FeedLog]:
    """The stream of items from one partition."""

    def __init__(self, partition: int) -> None:
        self.partition: Final = partition
        self.filters: Counter[str] = Counter()
        """The filters that are needed, with the number of logs that need them."""
        self.seen: Line | None = None
        """The line up to the last message that has arrived; None before the first stream is ready."""
        self.waiting: dict[L, None] = {}
        """Logs with filters that the partition does not know yet."""
        self.logs: dict[L, None] = {}
        """Logs that get its items."""
        self.session = trio.CancelScope()
        """Ends the current stream, so that one with other filters can follow."""
        self.known: set[str] | None = None
        """The filters of the current stream; None until that stream has caught up with the partition."""

    @property
    def has_capacity(self) -> bool:
        """Whether the feed takes another log."""
        return True

    def wanted(self) -> set[str]:
        """Return the filters that the stream should have."""
        return set(self.filters)

    def covers(self, log: L) -> bool:
        """Return whether the stream brings all items that ``log`` needs of this partition."""
        return self.known is not None and self.known.issuperset(log.filters & self.filters.keys())

    def update(self) -> None:
        """Start the waiting logs whose filters the stream has, and change its filters if the logs need others."""
        if self.known is None:
            return  # the stream will do so when it is ready
        for log in list(self.waiting):
            if self.covers(log):
                del self.waiting[log]
                self.logs[log] = None
                log.confirm(self.partition)
        if self.known != self.wanted():
            self.change_filters()

    def change_filters(self) -> None:
        """Get a stream with the `wanted` filters: by default, open another one."""
        self.session.cancel()


class FeedHub[L: FeedLog]:
    """Brings the items of a service to the readers of one node."""

    def __init__(
        self,
        open_feed: OpenFeed,
        make_log: Callable[[frozenset[str]], L],
        *,
        levels: int,
        rng: random.Random,
        nursery: trio.Nursery,
    ) -> None:
        """Start without readers. The tasks of the feeds belong to ``nursery``."""
        self._open_feed = open_feed
        self._make_log = make_log
        self._levels = levels
        self._rng = rng
        self._nursery = nursery
        self._logs: dict[frozenset[str], L] = {}
        self._tree: FilterTree[L] = FilterTree()
        self._feeds: dict[int, list[Feed[L]]] = {}
        """By partition."""
        self._is_closed = False

    @property
    def readers(self) -> int:
        """The number of readers on this node."""
        return sum(log.readers for log in self._logs.values())

    @asynccontextmanager
    async def read(self, filters: frozenset[str]) -> AsyncIterator[L]:
        """Wait until all partitions know ``filters``; the log gets all items from then on.

        Raises:
            NodeClosed: the node has left.
        """
        if self._is_closed:  # its nursery may take no further feed
            raise hub_closed()
        log = self._logs.get(filters) or self._add(filters)
        log.readers += 1
        try:
            await log.ready.wait()
            log.check_open()
            yield log
        finally:
            log.readers -= 1
            if not log.readers:
                self._remove(log)
                log.fail(_block_ended())

    def _add(self, filters: frozenset[str]) -> L:
        log = self._logs[filters] = self._make_log(filters)
        for filter_ in sorted(filters):
            self._tree.add(filter_, log)
            for partition in partitions_of([filter_], levels=self._levels):
                feed = log.feeds[partition] = log.feeds.get(partition) or self._feed_with_capacity(partition)
                feed.filters[filter_] += 1
                feed.waiting[log] = None
        for feed in log.feeds.values():
            feed.update()
        return log

    def _feed_with_capacity(self, partition: int) -> Feed[L]:
        feeds = self._feeds.setdefault(partition, [])
        feed = next((feed for feed in feeds if feed.has_capacity), None)
        if feed is None:
            feeds.append(feed := self._make_feed(partition))
            start_clean(self._nursery, self._run, feed, name="swimring feed")
        return feed

    def _make_feed(self, partition: int) -> Feed[L]:
        raise NotImplementedError

    def _remove(self, log: L) -> None:
        del self._logs[log.filters]
        for filter_ in log.filters:
            self._tree.remove(filter_, log)
            for partition in partitions_of([filter_], levels=self._levels):
                feed = log.feeds[partition]
                feed.filters[filter_] -= 1
                if not feed.filters[filter_]:
                    del feed.filters[filter_]
                feed.waiting.pop(log, None)
                feed.logs.pop(log, None)
        for feed in log.feeds.values():
            feed.update()

    def close(self) -> None:
        """End all reading, because the node has left."""
        self._is_closed = True
        for log in self._logs.values():
            log.fail(hub_closed())

    # ----------------------------------------------------------------------------------------------------------- feeds

    async def _run(self, feed: Feed[L]) -> None:
        """Keep a feed open while a subscriber needs it."""
        backoff = JitteredBackoff(self._rng)
        while feed.filters:
            try:
                with trio.CancelScope() as feed.session:
                    await self._read(feed)
                backoff.reset()
            except NodeClosed:
                self.close()
                return
            except Exception as error:  # noqa: BLE001 - what middleware raises concerns the readers, not the node
                # An error of the handler or of middleware ends all readers. A refusal that no wait helps against, such
                # as one by access rights, fails only the readers that are still starting: the others go on once the
                # refusing node is gone. Any other error means that the owner is lost, and fails no reader. In each case
                # the stream is opened again.
                if isinstance(error, HandlerFailed) or not isinstance(error, SwimringError):  # else the owner is lost
                    for log in (*feed.waiting, *feed.logs):
                        log.fail(error)
                elif is_lasting_refusal(error):  # readers that have begun go on when that node is gone
                    for log in [waiting for waiting in feed.waiting if not waiting.ready.is_set()]:
                        log.fail(error)
                # The stream had caught up before it broke, so this is the first failure in a row.
                if feed.known is not None:
                    backoff.reset()
                feed.known = None
                await trio.sleep(backoff.next_pause())
            feed.known = None
        self._feeds[feed.partition].remove(feed)
        if not self._feeds[feed.partition]:
            del self._feeds[feed.partition]

    async def _read(self, feed: Feed[L]) -> None:
        """Read one stream, until it breaks or other filters are needed."""
        filters = feed.wanted()
        async with self._open_feed(feed.partition, sorted(filters), feed.seen) as items:
            async for item in items:
                await self._receive(feed, item)
                # An item that is neither a message nor a gap says that the stream has caught up.
                if feed.known is None and not item.topic and not item.is_gap:
                    feed.known = filters
                    feed.update()

    async def _receive(self, feed: Feed[L], item: FeedItem) -> None:
        self._take(feed, item)

    def _take(self, feed: Feed[L], item: FeedItem) -> None:
        """Give an item to the logs that need it."""
        feed.seen = merge(feed.seen or (), item.line)
        # An item without a topic is a gap or a new position, which concerns every log of the feed.
        for log in self._tree.find(item.topic) if item.topic else feed.logs:
            if log in feed.logs:
                log.put(HubItem(feed.partition, item))


def hub_closed() -> NodeClosed:
    """Return the error of all blocks that need the hub of a node after its end."""
    return NodeClosed("the node has left, or does not offer this service any more")
