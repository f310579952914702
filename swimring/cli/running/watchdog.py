"""Reports a process that does not end, and carries out ``--worker-timeout``.

Nothing can cancel a thread, or interrupt a deadlock. A supervisor then sees a running process, and starts no successor.
So the process watches itself, which works under any parent:

    what is stuck                           always                  after ``--worker-timeout``
    the event loop                          `LoopWatch` logs it     the process ends
    the web server, at its shutdown         the log has the stacks  the node leaves without waiting for the server
    the process, after its node has left    the log has the stacks  the process ends

The start and the hand-off of keys may take long in a healthy process, so their durations do not count.
"""

import faulthandler
import logging
import math
import os
import sys
import threading
import traceback
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from types import FrameType
from typing import Final

import trio

from swimring._internal.platforms import Feature, blocked_signals, has
from swimring._internal.program_lines import is_framework
from swimring.net import SystemHost
from swimring.node import Node, unwrap_single_error, wiring_of

lazy from .shutdown import ShutdownSignals

REPORT_AFTER: Final = 10.0
"""Seconds beyond ``drain_within`` after which the log shows where the threads wait."""
_HEARTBEAT_INTERVAL: Final = 1.0
_SHORTEST_TIMER: Final = 0.001
_STDERR: Final = 2

_log = logging.getLogger("swimring.node")


class Watchdog:
    """Watches the process of one node."""

    def __init__(self, *, worker_timeout: float, drain_within: float) -> None:
        """Take the two settings, in seconds. A `worker_timeout` of 0 never ends the process."""
        self._limit = worker_timeout or math.inf
        self._drain_within = drain_within
        self._timer = _ExitTimer() if worker_timeout else None
        self._expects_exit = False

    @asynccontextmanager
    async def watching(self, node: Node, shutdown: ShutdownSignals) -> AsyncIterator[None]:
        """Surround the web server of `node`. If a resource crashes, request the shutdown, as a signal does."""
        wiring = wiring_of(node)
        wiring.stop_at_crash(shutdown.requested.set)
        wiring.on_left = self._expect_exit
        # The node owns this task, because the heartbeat has to go on during the hand-off, which follows this block.
        wiring.get_serving().nursery.start_soon(self._beat, shutdown.started, name="swimring heartbeat")
        with unwrap_single_error():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch_web_server, node, shutdown.requested, name="swimring watchdog")
                yield
                nursery.cancel_scope.cancel()

    def close(self) -> None:
        """Watch the exit if Python is going to wait for a thread, also after a start that has failed."""
        if any(not thread.daemon for thread in _other_threads()):
            self._expect_exit()

    async def _beat(self, serving: trio.Event) -> None:
        await serving.wait()
        while self._timer is not None and not self._expects_exit:
            self._timer.set(_HEARTBEAT_INTERVAL + self._limit)
            await trio.sleep(_HEARTBEAT_INTERVAL)

    async def _watch_web_server(self, node: Node, stopping: trio.Event) -> None:
        await stopping.wait()
        await trio.sleep(self._drain_within + REPORT_AFTER)
        text = "the node waits for its web server to stop. The threads of process %d:\n%s"
        _log.warning(text, os.getpid(), _describe_threads(), extra={"event": "asgi.server_stuck"})
        await trio.sleep(self._limit)
        await node.leave()

    def _expect_exit(self) -> None:
        """Begin to count. Calls in flight have ``drain_within`` first."""
        if self._expects_exit:
            return
        self._expects_exit = True
        if self._timer is not None:
            self._timer.set(self._drain_within + self._limit)
        # A thread, because the process can linger after its event loop has ended.
        report = threading.Timer(min(self._drain_within + REPORT_AFTER, threading.TIMEOUT_MAX), _report_lingering)
        report.daemon = True
        with blocked_signals(), suppress(RuntimeError):  # a process at its limit of threads must still leave
            report.start()


class _ExitTimer:
    """Prints the stacks of all threads at a deadline, and ends the process with status 1.

    The timer of `faulthandler` is a thread in C, so it fires even while a regular expression holds the GIL. A forked
    child would wait at its exit for that thread, which it lacks. So the timer stops for the moment of a fork.
    """

    def __init__(self) -> None:
        self._now = SystemHost().boot_time
        self._deadline = math.inf
        self._lock = threading.RLock()
        if has(Feature.FORK):
            os.register_at_fork(before=self._pause, after_in_parent=self._resume, after_in_child=self._reset)

    def set(self, seconds: float) -> None:
        with self._lock:
            self._deadline = self._now() + seconds
            self._start()

    def _start(self) -> None:
        faulthandler.cancel_dump_traceback_later()
        remaining = max(self._deadline - self._now(), _SHORTEST_TIMER)
        if remaining < threading.TIMEOUT_MAX:
            with suppress(RuntimeError):  # the process is at its limit of threads: the next heartbeat tries again
                faulthandler.dump_traceback_later(remaining, exit=True, file=_STDERR)

    def _pause(self) -> None:
        self._lock.acquire()
        faulthandler.cancel_dump_traceback_later()

    def _resume(self) -> None:
        self._start()
        self._lock.release()

    def _reset(self) -> None:
        self._deadline = math.inf
        self._lock = threading.RLock()


def _report_lingering() -> None:
    text = "process %d runs no node, but does not end; `swimring run --worker-timeout` ends it. Its threads:\n%s"
    _log.warning(text, os.getpid(), _describe_threads(), extra={"event": "node.lingers"})


def _other_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread is not threading.current_thread()]


def _describe_threads() -> str:
    frames = sys._current_frames()  # noqa: SLF001 - documented, in spite of its name
    return "".join(
        f"{thread.name}:\n{_format_stack(frames[thread.ident])}"
        for thread in _other_threads()
        if thread.ident in frames
    )


def _format_stack(innermost: FrameType) -> str:
    """Return the line at which a thread waits, below those of its callers that are outside swimring and Trio."""
    waiting, *callers = traceback.walk_stack(innermost)
    outside = [(frame, line) for frame, line in reversed(callers) if not is_framework(frame)]
    return "".join(traceback.StackSummary.extract(iter([*outside, waiting])).format())
