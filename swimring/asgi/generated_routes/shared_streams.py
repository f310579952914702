"""Lets all browser pages that follow the same key with the same arguments share one call, and one encoded event.

This is for handlers with ``snapshots=True``, each of whose items shows the whole state of the key. Every item has a
*version*, which rises with each write of the key.

A shared call is older than most of its pages, and may lag. So a new page must not begin with its newest event.
Otherwise a user who has written version 6 and reloads the page could see version 5, which the shared call still has.
Each page therefore begins with a call of its own. When the shared call has reached the version that the page has seen,
the page *joins* it: its own call is cancelled, and it repeats the shared events.

A page cannot join sooner and skip older versions, because a call reports only changes. Say the page has seen state B,
and the key then returns to A. A shared call that has missed B goes from A to A and sends nothing, so the page would
show B for good.

The node that runs the handler marks each item that may be shared: `FollowedStream.is_snapshot`. It does not if it runs
middleware around the handler, which may treat callers differently. The key can move to such a node at any time. The
shared call then ends, and each page makes its own call again.
"""

from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from swimring.calls import NOTHING_COMMITTED, FollowedStream, ItemVersion
from swimring.codec import encode
from swimring.identity import Key
from swimring.tracing import use_trace
lazy from swimring.service import StreamingEndpoint, TypedCaller

type Write = Callable[[bytes], Awaitable[None]]


class SharedStreams:
    """The shared calls of one route."""

    def __init__(self, endpoint: StreamingEndpoint[..., Any], to_event: Callable[[Any], bytes]) -> None:
        """Share the calls of ``endpoint``. ``to_event`` encodes an item."""
        self._endpoint = endpoint
        self._to_event = to_event
        self._streams: dict[Hashable, _SharedStream] = {}

    @contextmanager
    def open_page(self, caller: TypedCaller, key: Key, fields: Mapping[str, Any], write: Write) -> Iterator[Page]:
        """Count a page among the followers of ``key`` while the block runs. The last one ends the shared call."""
        # Encoded, since 1 equals True in Python, and a list has no hash.
        identity = caller, key, encode(self._endpoint.message((), fields))
        stream = self._streams.get(identity)
        if stream is None or stream.has_ended:
            stream = _SharedStream(caller, lambda: caller.follow(self._endpoint, key, **fields), self._to_event)
            self._streams[identity] = stream
        stream.pages += 1
        page = Page(stream, write)
        try:
            yield page
        finally:
            stream.waiting.pop(page, None)
            stream.joined.pop(page, None)
            stream.pages -= 1
            if not stream.pages:
                stream.scope.cancel()
                if self._streams.get(identity) is stream:
                    del self._streams[identity]


class _SharedStream:
    """A shared call with its newest event. There is no queue: a slow page skips events, as a slow follower does.

    Attributes:
        waiting: the pages that have a call of their own and nothing to write, with the version that each has seen.
        joined: the pages that repeat this call's events.
        ending: how the call has ended: True by the end of the handler, else by an error. None while it runs, and if
            its pages have to make their own calls again.
    """

    def __init__(self, caller: TypedCaller, follow: Callable[[], Any], to_event: Callable[[Any], bytes]) -> None:
        self.event_loop: Final = caller.event_loop
        self.scope: Final = self.event_loop.scope()
        self.pages = 0
        self.waiting: dict[Page, ItemVersion] = {}
        self.joined: dict[Page, None] = {}
        self.event = b""
        self.version: ItemVersion = NOTHING_COMMITTED
        self.has_ended = False
        self.ending: Exception | bool | None = None
        self._caller = caller
        self._follow = follow
        self._to_event = to_event
        self._has_begun = False
        self._items: FollowedStream[Any] | None = None

    def offer(self, page: Page, seen: ItemVersion) -> None:
        """Let ``page`` join as soon as this call has reached ``seen``."""
        if self._has_reached(seen):
            self._admit(page)
            return
        self.waiting[page] = seen
        if self.pages > 1 and not self._has_begun:  # a page that is alone, as for the key of one user, needs one call
            self._has_begun = True
            # The call runs in a task of the node or client, since it outlives the request that starts it.
            self._caller.detach(self._run)

    def _has_reached(self, seen: ItemVersion) -> bool:
        if self._items is None or not self._items.is_snapshot or (reached := self._items.version) is None:
            return False
        # `NOTHING_COMMITTED`, the lowest version, says that the key has no state. That may be news, as after an expiry.
        # So a page that has seen it joins only when this call has seen the same.
        return reached == seen or NOTHING_COMMITTED < seen < reached

    def _admit(self, page: Page) -> None:
        self.waiting.pop(page, None)
        self.joined[page] = None
        page.own_call.cancel()

    async def _run(self) -> None:
        try:
            with self.scope, use_trace(None):  # it does not belong to the request that has started it
                async with self._follow() as items:
                    async for item in items:
                        if not items.is_snapshot:
                            return
                        self._publish(self._to_event(item), items)
                self.ending = True
        except Exception as error:  # noqa: BLE001 - each page raises it
            self.ending = error
        finally:
            self.has_ended = True
            self._items = None
            for page in self.joined:
                page.wakeup.wake()

    def _publish(self, event: bytes, items: FollowedStream[Any]) -> None:
        self.event = event
        self.version = items.version or NOTHING_COMMITTED
        self._items = items
        for page in self.joined:
            page.wakeup.wake()
        for page in [page for page, seen in self.waiting.items() if self._has_reached(seen)]:
            self._admit(page)


class Page:
    """One key of one event stream.

    Attributes:
        own_call: the scope for the page's own call. It is cancelled when the page has joined the shared one.
    """

    def __init__(self, stream: _SharedStream, write: Write) -> None:
        """Made by `SharedStreams.open_page`."""
        self._stream = stream
        self._write = write
        self.own_call: Final = stream.event_loop.scope()
        self.wakeup: Final = stream.event_loop.wakeup()
        self._event = b""
        self._shared_until: ItemVersion | None = None
        """The version at which the shared call has ended, until the next own call has caught up."""

    @property
    def has_joined(self) -> bool:
        """Whether `follow_shared` has to go on where the own call has ended."""
        return self in self._stream.joined

    async def take(self, event: bytes, items: FollowedStream[Any]) -> None:
        """Write an event of the page's own call, ``items``."""
        version = items.version
        if self.has_joined:  # the shared call brings this state, too
            return
        # The page has just come back from the shared call. Skip what is older than its last event, or repeats it.
        if self._shared_until is not None and version is not None:
            if NOTHING_COMMITTED < version < self._shared_until:
                return
            self._shared_until = None
            if event == self._event:
                return
        self._stream.waiting.pop(self, None)  # joining cancels, which must not happen in the middle of a write
        self._event = event
        await self._write(event)
        if items.is_snapshot and version is not None and not self._stream.has_ended:
            self._stream.offer(self, version)

    async def follow_shared(self) -> bool:
        """Write the events of the shared call. Return True at its end; False if the page needs its own call again.

        Raises:
            Exception: the error of the shared call.
        """
        stream = self._stream
        # The page has written this event already. The loop compares by identity, so take the shared object.
        if stream.event == self._event:
            self._event = stream.event
        while True:
            if stream.event is not self._event:
                self._event = stream.event
                await self._write(self._event)
            elif stream.has_ended:
                break
            else:
                await self.wakeup.wait()
        if isinstance(stream.ending, Exception):
            raise stream.ending.with_traceback(None)  # or it would collect the frames of all pages
        del stream.joined[self]
        self._shared_until = stream.version
        return stream.ending is True
