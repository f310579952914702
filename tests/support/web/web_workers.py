"""Web servers whose workers are nodes."""

from __future__ import annotations

import os
import re
import signal
import sys
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

from tests.support.system.processes import started

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from swimring.client import Mesh
    from swimring.identity import NodeId
    from tests.support.system.processes import Running

_HYPERCORN = (sys.executable, "-m", "hypercorn", "-k", "trio", "-b", "127.0.0.1:0", "--error-logfile", "-")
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
