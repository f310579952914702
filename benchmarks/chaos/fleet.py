"""Nodes of `swimring run` that are drained, killed and started again."""

from __future__ import annotations

import os
import socket
import sys
from collections import deque
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from swimring.node import NodeProcess

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping, Sequence

ROOT = Path(__file__).parents[2]
LEAVES_WITHIN = 60.0
"""Seconds after SIGTERM after which a node counts as stuck."""


class Broken(Exception):
    """A run has found a violation."""


def leaves(group: BaseExceptionGroup[BaseException]) -> list[BaseException]:
    """Return all errors in nested groups."""
    return [
        leaf
        for error in group.exceptions
        for leaf in (leaves(error) if isinstance(error, BaseExceptionGroup) else [error])
    ]


class Member:
    """One node over all its lives."""

    def __init__(
        self, name: str, address: str, command: Sequence[str], env: Mapping[str, str], nursery: trio.Nursery
    ) -> None:
        self.name = name
        self.address = address
        self.tracebacks = 0
        """The number of tracebacks that its processes have printed."""
        self.process: NodeProcess
        """The latest process, after `start`."""
        self._command = command
        self._env = env
        self._nursery = nursery
        self._last_lines: deque[str] = deque(maxlen=30)

    async def start(self) -> None:
        """Start the next process."""
        self.process = NodeProcess(self.name, self._command, on_line=self._read, environment=self._env)
        await self._nursery.start(self.process.run)

    async def kill(self) -> None:
        self.process.kill()
        await self.process.wait_ended()

    async def leave(self, *, within: float = LEAVES_WITHIN) -> None:
        """Drain the node, and wait until its process has ended."""
        self.process.drain()
        with trio.move_on_after(within):
            if (status := await self.process.wait_ended()) != 0:
                raise Broken(f"{self.name} left with status {status}: {self._output_end()}")
            return
        raise Broken(f"{self.name} has not left within {within:.0f} s: {self._output_end()}")

    def _read(self, _label: str, line: str) -> None:
        self.tracebacks += "Traceback" in line
        self._last_lines.append(line)

    def _output_end(self) -> str:
        return "\n".join(self._last_lines)


class Fleet:
    """All nodes of one run."""

    def __init__(
        self, cluster: str, target: str, nursery: trio.Nursery, *, options: Sequence[str], env: Mapping[str, str]
    ) -> None:
        self.cluster = cluster
        self.members: dict[str, Member] = {}
        self._target = target
        self._nursery = nursery
        self._options = options
        self._env = {**environment(), **env}

    @property
    def addresses(self) -> list[str]:
        return [member.address for member in self.members.values()]

    def plan(self, addresses: Sequence[str], *, prefix: Sequence[str] = ()) -> list[Member]:
        """Add members at these addresses without starting them; ``prefix`` is a command that runs theirs."""
        planned = []
        for address in addresses:
            name = f"n{len(self.members) + 1}"
            joins = [part for one in (self.addresses or addresses) for part in ("--join", one)]
            command = [*prefix, sys.executable, "-m", "swimring", "run", self._target, "--supervised", "--name", name]
            command += ["--cluster", self.cluster, "--listen", address, *joins, "--admin", "off"]
            command += ["--log-level", "warning", *self._options]
            planned.append(self.add(name, address, command, self._env))
        return planned

    def add(self, name: str, address: str, command: Sequence[str], env: Mapping[str, str]) -> Member:
        """Add a member that runs any command."""
        member = self.members[name] = Member(name, address, command, env, self._nursery)
        return member

    def complaints(self) -> dict[str, int]:
        """Count the tracebacks in the output of each node."""
        return {name: member.tracebacks for name, member in self.members.items() if member.tracebacks}


@asynccontextmanager
async def open_fleet(
    cluster: str, target: str, *, options: Sequence[str] = (), env: Mapping[str, str] | None = None
) -> AsyncIterator[Fleet]:
    """Open a fleet without nodes; the end of the block kills those that still run."""
    async with trio.open_nursery() as nursery:
        yield Fleet(cluster, target, nursery, options=options, env=env or {})
        nursery.cancel_scope.cancel()


def free_addresses(count: int) -> list[str]:
    """Return loopback addresses whose ports are free for datagrams and streams."""
    taken = []
    addresses: list[str] = []
    while len(addresses) < count:
        stream = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        taken += [stream, datagrams]
        stream.bind(("127.0.0.1", 0))
        try:
            datagrams.bind(stream.getsockname())
        except OSError:
            continue
        addresses.append(f"127.0.0.1:{stream.getsockname()[1]}")
    for one in taken:
        one.close()
    return addresses


def environment() -> dict[str, str]:
    """Return the environment of this process with its module path."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), *filter(None, sys.path)])}
