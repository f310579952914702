"""A stream that the test reads to its end, as a step whose answer is the list of its items.

The run without faults only listens while the test reads. A run that overlaps this stream with a call, or orders the
two, reads all items first, and then plays an answer to the test. So the test can be held and prompted as at any call.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import trio

from swimring.mux import ITEMS, VERSIONS, ItemReader, pack_item, read_item
lazy from swimring.calls import OutgoingCall, SessionStream
lazy from swimring.rpc.routing.call_router import NodeRouter

from .search.answers import CallResult
lazy from .search.script import Step


@contextmanager
def recording_items(step: Step, handle: Any) -> Iterator[None]:
    """Give ``step`` an answer if its handler only yields, and the block reads all items from ``handle``."""
    stream = handle.streams[ITEMS]
    chunks: list[bytes] = []

    async def receive_and_keep(source: SessionStream, most: int | None) -> bytes:
        chunks.append(await source.receive(most))
        return chunks[-1]

    stream.interceptor = receive_and_keep
    yield
    only_yields = handle.only_yields or handle.streams.keys() == {ITEMS, VERSIONS}  # the second is that of `follow`
    is_at_end = chunks[-1:] == [b""] and handle.outcome == "ok"
    if only_yields and is_at_end:
        step.answer = CallResult(_items_in(chunks, stream.item_limit))


async def read_items(router: NodeRouter, call: OutgoingCall) -> list[object]:
    """Make ``call``, and return all its items."""
    call.streams = {ITEMS: None}  # with `VERSIONS`, the handler would wait for acknowledgements
    async with router.open(call) as handle:
        handle.only_yields = True
        stream = handle.streams[ITEMS]
        try:
            chunks = [chunk async for chunk in stream]
        finally:
            if handle.outcome != "open":  # the handler's own error explains a broken stream better
                await handle.result()
        await handle.result()
    return _items_in(chunks, stream.item_limit)


def _items_in(chunks: list[bytes], item_limit: int) -> list[object]:
    return [read_item(item) for item in ItemReader(item_limit).feed(b"".join(chunks))]


class PlayedCall:
    """Stands in for an open call and for its stream of items, and delivers a known answer."""

    item_limit = 2**31
    outcome = "ok"

    def __init__(self, answer: CallResult) -> None:
        """Deliver the items of ``answer``, or raise its error at the end of an empty stream."""
        self.streams = {ITEMS: self}
        self._answer = answer
        self._unread = b"".join(pack_item(item, limit=self.item_limit) for item in answer.value or ())

    async def receive(self) -> bytes:
        """Return all items at once, and then the end."""
        await self.checkpoint()
        data = self._unread
        self._unread = b""
        return data

    async def checkpoint(self) -> None:
        """Let other tasks run."""
        await trio.lowlevel.checkpoint()

    async def result(self) -> None:
        """Raise the error of the answer, if it has one."""
        self._answer.unwrap()

    def note_error(self, error: Exception) -> None:
        """Do nothing: the observers have seen the true call."""

    def reset(self, code: int, reason: str) -> None:
        """Do nothing: the true call has ended."""

    async def __aexit__(self, *_: object) -> None:
        """Do nothing. `as_trio` closes the items in this way."""
