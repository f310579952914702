"""A cluster of processes, swimring's or Serf's, with the status changes that each reports."""

from __future__ import annotations

import math
import os
import re
import signal
import sys
from collections import defaultdict, deque
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from swimring.node import NodeProcess

from . import serf
from .machine import OTHER_SIDE

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Collection, Iterable

FIRST_PORT: Final = 8000
FIRST_RPC_PORT: Final = 9000
PATIENCE: Final = 90.0
"""Seconds after which an awaited event counts as never."""

_OURS: Final = re.compile(r"^(\w+) (\S+)$")


@dataclass(frozen=True, slots=True, kw_only=True)
class Kind:
    """The program and the cluster to measure.

    Attributes:
        system: ``swimring`` or ``serf``.
        profile: ``local`` or ``lan``.
        size: how many processes.
        refusals: whether refused connections are evidence (ours).
        halves: whether the second half has an address and a user of its own, so that it can be cut off.
    """

    system: str
    profile: str
    size: int
    refusals: bool = True
    halves: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Sighting:
    """A change of the status of a member in the view of another, with its time."""

    at: float
    observer: str
    word: str
    subject: str


class Fleet:
    """All processes of one cluster."""

    def __init__(self, kind: Kind, nursery: trio.Nursery) -> None:
        self.kind = kind
        self.agents: dict[str, NodeProcess] = {}
        self.started: dict[str, float] = {}
        """The time at which each process was started."""
        self.sightings: list[Sighting] = []
        self.views: dict[tuple[str, str], str] = {}
        self._last_lines: dict[str, deque[str]] = defaultdict(partial(deque, maxlen=30))
        self._nursery = nursery
        self._news = trio.Event()

    @property
    def names(self) -> list[str]:
        """All processes, running or not."""
        return [f"n{number}" for number in range(self.kind.size)]

    def address(self, name: str) -> str:
        return f"{self.host(name)}:{FIRST_PORT + int(name[1:])}"

    def host(self, name: str) -> str:
        return "127.0.0.2" if self.is_on_other_side(name) else "127.0.0.1"

    def is_on_other_side(self, name: str) -> bool:
        return self.kind.halves and int(name[1:]) >= self.kind.size // 2

    # ------------------------------------------------------------------------------------------------ acting

    async def start(self, name: str, *, join: Iterable[str] = (), gate: bool = False) -> None:
        command = self._command(name, [self.address(one) for one in join], gate=gate)
        if self.is_on_other_side(name):
            command = ["setpriv", f"--reuid={OTHER_SIDE}", f"--regid={OTHER_SIDE}", "--clear-groups", *command]
        # Python keeps what it has compiled, as for any program: to compile all again is twice the start.
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        agent = self.agents[name] = NodeProcess(name, command, on_line=self._read, environment=environment)
        self.started[name] = trio.current_time()
        await self._nursery.start(agent.run)

    def _command(self, name: str, join: list[str], *, gate: bool) -> list[str]:
        kind = self.kind
        if kind.system == "serf":
            return serf.command(name, self.address(name), self.rpc_port(name), kind.profile, join)
        options = [f"--join={one}" for one in join]
        options += ["--gate"] if gate else []
        options += [] if kind.refusals else ["--no-refusals"]
        program = [sys.executable, "-m", "benchmarks.membership.node"]
        return [*program, name, self.address(name), kind.profile, *options]

    def rpc_port(self, name: str) -> int:
        return FIRST_RPC_PORT + int(name[1:])

    def signal(self, name: str, number: signal.Signals) -> None:
        os.kill(self.agents[name].pid, number)

    async def wait_ended(self, name: str) -> None:
        await self.agents[name].wait_ended()
        for pair in [pair for pair in self.views if name in pair]:
            del self.views[pair]

    # ------------------------------------------------------------------------------------------------ watching

    def _read(self, name: str, line: str) -> None:
        self._last_lines[name].append(line)
        if self.kind.system == "serf":
            read = serf.read(line, name)
        else:
            read = (found[1], found[2]) if (found := _OURS.match(line)) else None
        if read is not None:
            self._note(Sighting(at=trio.current_time(), observer=name, word=read[0], subject=read[1]))

    def _note(self, sighting: Sighting) -> None:
        self.sightings.append(sighting)
        if sighting.word != "unreached":  # a probe may fail when the death is known already
            self.views[sighting.observer, sighting.subject] = sighting.word
        self._news.set()
        self._news = trio.Event()

    async def wait(self, happened: Callable[[], bool], *, within: float = PATIENCE) -> float:
        """Wait until the condition holds; return the time, or infinity."""
        with trio.move_on_after(within):
            while not happened():
                await self._news.wait()
            return trio.current_time()
        return math.inf

    async def wait_word(
        self, word: str, subject: str, observers: Collection[str], *, within: float = PATIENCE
    ) -> float:
        """Wait until all observers have reported this of the subject; return the time of the last, or infinity."""
        return await self.wait(
            lambda: all(self.views.get((one, subject)) == word for one in observers if one != subject), within=within
        )

    async def wait_full(self, *, within: float = PATIENCE) -> float:
        """Wait until all members see all others alive; return the time, or infinity."""
        running = list(self.agents)
        return await self.wait(
            lambda: all(
                self.views.get((one, other)) == "alive" for one in running for other in running if one != other
            ),
            within=within,
        )

    def since(self, begin: float, *words: str) -> list[Sighting]:
        """Return the reports since a time that have one of these words."""
        return [one for one in self.sightings if one.at >= begin and one.word in words]

    # ------------------------------------------------------------------------------------------------ beginning

    async def start_all(self) -> float:
        """Start all processes, let them join the first one at once, and return the seconds until all see each other."""
        async with trio.open_nursery() as nursery:
            for name in self.names:
                nursery.start_soon(self._start_waiting, name)
        joining = self.names[1:]
        if await self.wait(lambda: all(self.views.get((name, name)) == "up" for name in self.names)) == math.inf:
            raise RuntimeError(f"not all processes came up: {dict(self._last_lines)}")
        if self.kind.system == "serf":
            lines = [await serf.open_rpc(self.rpc_port(name)) for name in joining]
            begin = trio.current_time()
            for line in lines:
                await serf.join(line, self.address("n0"))
        else:
            begin = trio.current_time()
            for name in joining:
                self.signal(name, signal.SIGUSR1)
            lines = []
        took = await self.wait_full() - begin
        for line in lines:
            await line.aclose()
        return took

    async def _start_waiting(self, name: str) -> None:
        ours = self.kind.system != "serf"
        await self.start(name, join=["n0"] if ours else [], gate=ours and name != "n0")


@asynccontextmanager
async def open_fleet(kind: Kind) -> AsyncIterator[Fleet]:
    """Open a cluster without processes; the end of the block kills them."""
    async with trio.open_nursery() as nursery:
        yield Fleet(kind, nursery)
        nursery.cancel_scope.cancel()
