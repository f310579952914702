"""Web servers whose workers are nodes."""

from __future__ import annotations

import itertools
import os
import re
import signal
import socket
import sys
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

from tests.support.processes import started

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from swimring.client import Mesh
    from swimring.identity import NodeId
    from tests.support.processes import Running

_HYPERCORN = (sys.executable, "-m", "hypercorn", "-k", "trio", "-b", "127.0.0.1:0", "--error-logfile", "-")
_FIRST_PORT = 12_000 + 200 * (int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % 100)
_PORTS = itertools.cycle(range(_FIRST_PORT, _FIRST_PORT + 200, 2))
"""Each worker of pytest has its own, because workers may share a network."""
_WORKER = re.compile(r"\[(\d+)\] \[INFO\] Running on http://127\.0\.0\.1:(\d+)")


@asynccontextmanager
async def web_server(program: str, *, workers: int = 1) -> AsyncIterator[Running]:
    """Run a web program on a free port. The end of the block kills the server and its workers."""
    async with started(program, "-w", str(workers), command=_HYPERCORN) as server:
        try:
            yield server
        finally:
            for pid, _ in _WORKER.findall(server.said):
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)


async def wait_workers(server: Running, count: int) -> list[tuple[int, int]]:
    """Wait until ``count`` workers have started; return the process and the port of each."""
    while len(found := _WORKER.findall(server.said)) < count:
        await server.wait_more()
    return [(int(pid), int(port)) for pid, port in found]


async def wait_members(mesh: Mesh, *, fresh: int, before: set[NodeId]) -> set[NodeId]:
    """Wait until three members take all their keys, ``fresh`` of which are not in ``before``."""
    members = mesh.members
    while True:
        full = {member.id for member in members if member.status.active and member.metadata.ring_weight == 1}
        if len(full) == 3 and len(full - before) == fresh:
            return full
        members = await mesh.wait_changed(members)


def free_port() -> int:
    """Return a port that is free, as the next one is.

    It lies below those that the system gives to connections and to port 0. One of these could be taken before the
    program binds it, and stays taken for a minute after its connection has ended.
    """
    while True:
        port = next(_PORTS)
        with (
            suppress(OSError),
            socket.create_server(("127.0.0.1", port)),
            socket.create_server(("127.0.0.1", port + 1)),
        ):
            return port


class Workers:
    """The three nodes of a ``swimring run --workers 3``."""

    def __init__(self, parent: Running) -> None:
        self._parent = parent

    def process_of(self, name: str) -> int:
        """Return the newest process with this name."""
        return int(re.findall(rf"{name} serves at .*process (\d+)", self._parent.said)[-1])


@asynccontextmanager
async def serving_workers(*arguments: str, cwd=None) -> AsyncIterator[Workers]:
    """Run ``swimring`` until its three workers serve. They end with their parent, which the end of the block kills."""
    async with started(*arguments, cwd=cwd) as parent:
        while parent.said.count(" serves at ") < 3:
            await parent.wait_more()
        yield Workers(parent)
        assert "Traceback" not in parent.said
