"""Read standard input, which may be a terminal, a pipe, a file or the null device."""

from __future__ import annotations

import os
import stat
from contextlib import suppress

import anyio

from swimring._internal.platforms import Feature, has


async def read_some(descriptor: int, size: int) -> bytes:
    """Wait for bytes, and return at most ``size`` of them; none at the end."""
    await anyio.lowlevel.checkpoint()
    if stat.S_ISREG(os.fstat(descriptor).st_mode):  # epoll refuses a file, and kqueue never reports its end
        return os.read(descriptor, size)
    if not has(Feature.POLLED_PIPES):
        return await anyio.to_thread.run_sync(os.read, descriptor, size, abandon_on_cancel=True)
    with suppress(OSError):  # the null device, which never blocks: each system refuses it with another error
        await anyio.wait_readable(descriptor)
    return os.read(descriptor, size)
