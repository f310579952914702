"""Read standard input, which may be a terminal, a pipe, a file or the null device."""

import os
import stat
import threading
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress

import anyio

from swimring._internal.platforms import Feature, has


async def read_some(descriptor: int, size: int) -> bytes:
    """Wait for bytes, and return at most ``size`` of them; none at the end."""
    await anyio.lowlevel.checkpoint()
    if stat.S_ISREG(os.fstat(descriptor).st_mode):  # epoll refuses a file, and kqueue never reports its end
        return os.read(descriptor, size)
    if not has(Feature.POLLED_PIPES):
        return await _read_in_daemon_thread(descriptor, size)
    with suppress(OSError):  # the null device, which never blocks: each system refuses it with another error
        await anyio.wait_readable(descriptor)
    return os.read(descriptor, size)


async def _read_in_daemon_thread(descriptor: int, size: int) -> bytes:
    """Read in a thread that does not delay the exit. On asyncio, the process would wait for a thread of anyio."""
    chunk = Future[bytes]()

    def read() -> None:
        with suppress(InvalidStateError):  # the caller has given up
            try:
                chunk.set_result(os.read(descriptor, size))
            except OSError as error:
                chunk.set_exception(error)

    threading.Thread(target=read, name="swimring standard input", daemon=True).start()
    try:
        return await anyio.to_thread.run_sync(chunk.result, abandon_on_cancel=True)
    finally:
        chunk.cancel()
