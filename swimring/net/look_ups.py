"""Look-ups of host names by the system's resolver, in threads.

A look-up cannot be cancelled. It goes on when its caller has gone, and the next caller of that name gets its answer.
While the first name server is down, the resolver takes 5 s or more for each answer, which is longer than callers wait.
"""

import functools
import socket
from typing import Any, Final

import trio

from .threads import start_in_thread

_THREADS: Final = 32
_MAX_CACHED: Final = 1024
_CACHED_FOR: Final = 120.0

_Answer = list[tuple[Any, ...]]


class _LookUp:
    """A look-up that runs or has ended."""

    def __init__(self) -> None:
        self.started_at = trio.current_time()
        self.ended = trio.Event()
        self._answer: _Answer = []
        self._error: Exception | None = None

    def run(self, host: str, port: int) -> None:
        """Ask the resolver. Blocks."""
        try:
            self._answer = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except Exception as error:  # noqa: BLE001 - raised in the tasks that wait
            self._error = error

    def is_usable(self, now: float) -> bool:
        """Return whether it runs or has an answer, and is new enough. An error is only for those who wait for it."""
        return self._error is None and now - self.started_at <= _CACHED_FOR

    def result(self) -> _Answer:
        if self._error is not None:
            raise self._error
        return self._answer


class LookUps:
    """The look-ups of one run of the event loop, at most 32 at a time.

    A resolver that hangs occupies their threads for half a minute, and no others. An answer without a caller is kept
    for 120 s, of 1,024 names.
    """

    def __init__(self) -> None:
        self._threads = trio.CapacityLimiter(_THREADS)
        self._latest: dict[tuple[str, int], _LookUp] = {}

    async def resolve(self, host: str, port: int) -> _Answer:
        """Return what `socket.getaddrinfo` returns for streams, and raise what it raises."""
        name = host, port
        look_up = self._latest.get(name)
        if look_up is None or not look_up.is_usable(trio.current_time()):
            look_up = await self._start(host, port)
        await look_up.ended.wait()
        if self._latest.get(name) is look_up:
            del self._latest[name]
        return look_up.result()

    async def _start(self, host: str, port: int) -> _LookUp:
        look_up = _LookUp()
        work = functools.partial(look_up.run, host, port)
        await start_in_thread(work, self._threads, lambda _outcome: look_up.ended.set())
        if len(self._latest) >= _MAX_CACHED:
            self._latest.clear()
        self._latest[host, port] = look_up
        return look_up


_of_this_run: Final = trio.lowlevel.RunVar[LookUps]("swimring_look_ups")


def look_ups() -> LookUps:
    """Return the look-ups of the running event loop."""
    try:
        return _of_this_run.get()
    except LookupError:
        created = LookUps()
        _of_this_run.set(created)
        return created


async def resolve_as_trio(host: str, port: int) -> _Answer:
    """Return what `trio.socket.getaddrinfo` returns for streams, without waiting for a thread of the program."""
    custom = trio.socket.set_custom_hostname_resolver(None)  # Trio has no function that only reads it
    trio.socket.set_custom_hostname_resolver(custom)
    if custom is None and host.isascii():  # the standard library lacks IDNA 2008
        return await look_ups().resolve(host, port)
    return list(await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
