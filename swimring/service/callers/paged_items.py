"""An iterator over items that are fetched in pages."""

from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from functools import cached_property
from types import AsyncGeneratorType
from typing import Any

from swimring.calls import EventLoop
from swimring.calls.tasks.fair_queue import FairLock


class PagedItems[T](AsyncGenerator[T]):
    """Has the methods of an async generator, but goes on after a step that was cancelled or has failed.

    A real generator would end in silence after such a step, and its reader would take half of a listing for the whole.
    """

    def __init__(
        self, read_page: Callable[[], Awaitable[Iterable[T] | None]], event_loop: Callable[[], EventLoop | None]
    ) -> None:
        """``read_page`` returns the next page, or None after the last. It must not move on unless it returns.

        ``event_loop`` is called at the first step. If it returns a loop, several tasks can read at once.
        """
        self._read_page = read_page
        self._event_loop = event_loop
        self._items = deque[T]()
        self._is_closed = False

    @property  # type: ignore[misc]
    def __class__(self) -> type[Any]:
        """Pass `inspect.isasyncgen`, by which frameworks decide whether to stream a result and to close it."""
        return AsyncGeneratorType

    @cached_property
    def _reading(self) -> FairLock:
        return FairLock(self._event_loop())

    async def asend(self, _value: None, /) -> T:
        """Return the next item."""
        if not self._reading.acquire_nowait():
            await self._reading.acquire()
        try:
            while not self._is_closed:
                if self._items:
                    return self._items.popleft()
                page = await self._read_page()
                if page is None:
                    break
                self._items += page
        finally:
            self._reading.release()
        raise StopAsyncIteration

    async def athrow(self, kind: Any, error: Any = None, trace: Any = None, /) -> T:
        """End the iteration, and raise the error. ``aclose`` does that, too."""
        self._is_closed = True
        return await super().athrow(kind, error, trace)  # the base class raises it
