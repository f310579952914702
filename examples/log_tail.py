"""Follow a log file on every node through a gateway, without losing or doubling a line when a node crashes.

    swimring dev examples/log_tail.py:services
    swimring call gateway tail_all --within 3600
    echo hello >> n2.log

A slow reader makes the agents wait. When the reader leaves, all tasks that have worked for it end, on every node.
"""

import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from swimring import CallError, NodeView, Request, Service

agent = Service("agent")
gateway = Service("gateway")
services = [agent, gateway]

LONGEST_LINE = 64 * 1024
"""Bytes that are read at once. A longer line arrives in pieces."""

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Line:
    """One line of the log of a node. ``end`` is the offset behind it, at which a broken stream can go on."""

    node: str
    text: str
    end: int


@agent.resource
@asynccontextmanager
async def log_file(node: NodeView) -> AsyncIterator[Path]:
    """Name the file. A caller cannot choose one, or it could read any file of the machine."""
    yield Path(os.environ.get("LOG_FILE", f"{node.name}.log"))


def read_lines(path: Path, offset: int) -> tuple[int, list[bytes]]:
    """Return the next whole lines and their offset, which is 0 if the file has been truncated."""
    try:
        with path.open("rb") as file:
            if file.seek(0, os.SEEK_END) < offset:
                offset = 0
            file.seek(offset)
            chunk = file.read(LONGEST_LINE)
    except FileNotFoundError:
        return 0, []
    *whole, unfinished = chunk.split(b"\n")
    if len(unfinished) == LONGEST_LINE:
        return offset, [unfinished]
    return offset, [line + b"\n" for line in whole]


@agent.on("tail")
async def tail(request: Request, offset: int = 0) -> AsyncIterator[Line]:
    """Yield the lines of this node's log from ``offset`` on, until the node drains."""
    while True:
        offset, lines = await trio.to_thread.run_sync(read_lines, log_file.of(request), offset)
        for line in lines:
            offset += len(line)
            yield Line(request.node.name, line.decode(errors="replace").removesuffix("\n"), offset)
        if not lines:
            with trio.move_on_after(0.5):  # Trio cannot wait for a file to grow
                await request.node.wait_draining()
                return


def agents_of(node: NodeView) -> set[str]:
    return {member.name for member in node.members if member.status.active and agent.name in member.metadata.services}


@gateway.on("tail_all")
async def tail_all(request: Request, after: dict[str, int] | None = None) -> AsyncIterator[Line]:
    """Yield the lines of all agents, also of those that join later. ``after`` has the last ``end`` of each node."""
    node = request.node
    offsets = dict(after or {})
    followed: set[str] = set()
    send_line, merged = trio.open_memory_channel[Line](0)

    async def follow(name: str) -> None:
        while name in agents_of(node):
            try:
                async with node.peer(name).open(tail, None, offsets.get(name, 0)) as lines:
                    async for line in lines:
                        await send_line.send(line)
                        offsets[name] = line.end
            except (CallError, OSError) as error:
                log.warning("the log of %s is interrupted: %s", name, error)
            await trio.sleep(1)
        followed.remove(name)

    async def follow_all(nursery: trio.Nursery) -> None:
        async with node.events() as changes:
            while True:
                for name in sorted(agents_of(node) - followed):
                    followed.add(name)
                    nursery.start_soon(follow, name, name=f"log of {name}")
                if await anext(changes, None) is None:
                    return

    async with trio.open_nursery() as nursery:  # a handler may yield inside a nursery
        nursery.start_soon(follow_all, nursery)
        async for line in merged:
            yield line
