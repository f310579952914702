"""The thread of a blocking client, from its first use in each process until it is closed or dropped.

The thread holds the block of a lazy async client, whose `LifeCycle` does the connecting.
"""

from __future__ import annotations

import atexit
import math
import os
import threading
import weakref
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import anyio

from swimring.errors import NodeClosed, NotJoined, Unreachable

from .loop_thread import check_interpreter, start_loop_thread
from .thread_blocks import Block

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractAsyncContextManager

    from .life_cycle import LifeCycle
    from .mesh import Mesh

_running: Final[dict[Block[Any], weakref.ref[BlockingConnection]]] = {}
"""The blocks whose threads run. A forked child keeps those of its parent untouched."""


class _NoNodeAnswers(Unreachable, NotJoined):
    """Programs catch this as a `CallError`, as with the async client, or as `NotJoined`."""


class BlockingConnection:
    """What the callers, copies and open blocks of one blocking client share. The client ends with this object."""

    def __init__(self, opening: Callable[[], AbstractAsyncContextManager[Mesh]], *, lazy: bool) -> None:
        self.block: Block[Any] | None = None
        self.is_lazy: Final = lazy
        self._opening = opening
        self._locks: dict[int, threading.RLock] = {}
        self._closed_because = ""

    def __del__(self) -> None:
        if self.block is not None:
            self.block.leave_soon()

    def open(self, within: float = math.inf) -> Block[Mesh]:
        """Return the block of the client. All threads wait for one attempt to connect; a later call makes another."""
        block: Block[Any] = self.open_unconnected()
        life: LifeCycle = block.wait_entered()._life()  # noqa: SLF001 - of this package
        if life.router is None:
            block.run(partial(_connect, life, within))
        return block

    def open_unconnected(self) -> Block[Mesh]:
        """Return the block of the client, without an attempt to connect."""
        return self._running_block() or self._start()

    def close(self, because: str = "the client was closed") -> None:
        """Leave the block of the client, which waits until the nodes have read all casts."""
        with self._lock():
            self._closed_because = self._closed_because or because
            block = self.block
            self.block = None
        if block is not None:
            block.leave()

    def _running_block(self) -> Block[Any] | None:
        # Each use asks for the process, because a fork from C, as in uWSGI, runs no function of `os.register_at_fork`.
        block = self.block
        if block is None or block.ended.is_set or block.process != os.getpid():
            return None
        return block

    def _lock(self) -> threading.RLock:
        """Return a lock that a signal handler can take again. That of a parent process may be held forever."""
        return self._locks.setdefault(os.getpid(), threading.RLock())

    def _start(self) -> Block[Any]:
        check_interpreter()
        with self._lock():
            if self._closed_because:
                raise NodeClosed(self._closed_because)
            if (block := self._running_block()) is not None:  # another thread was first
                return block
            block = Block(self._opening)
            try:
                _running[block] = weakref.ref(self)
                start_loop_thread(block.hold, on_end=partial(_forget, block))
                self.block = block  # last, because no call may wait for a block without a thread
            except BaseException:
                _running.pop(block, None)
                block.leave_soon()
                raise
            return block


async def _connect(life: LifeCycle, within: float) -> None:
    with anyio.move_on_after(within):
        try:
            await life.connect()
        except NotJoined as error:
            raise _NoNodeAnswers(str(error)) from None
        return
    addresses = ", ".join(map(str, life.opener.seeds)) or "this machine"
    raise TimeoutError(f"no node has answered within {within:g} s at {addresses}")


def _forget(block: Block[Any]) -> None:
    block.fail(NodeClosed("the event loop of the client could not start"))
    _running.pop(block, None)


@atexit.register
def _close_all() -> None:
    remedy = "functions of atexit that use it have to be registered after swimring.client is imported"
    for block, reference in _running.copy().items():
        if (connection := reference()) is not None:
            connection.close(f"the client was closed at the end of the program: {remedy}")
        block.leave()  # a dropped client may still be delivering its casts
