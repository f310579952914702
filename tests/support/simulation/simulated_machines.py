"""Nodes on machines of a simulated network, each started with settings of its own."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import trio

from swimring.node import Node, open_node
from swimring.service import Request, Service
from swimring.swim import Status
from swimring.testing import SimulatedNetwork, open_simulated_network
from swimring.testing.world.runtime.killed_tasks import kill_tasks, living_tasks
from swimring.testing.world.runtime.task_gate import belonging_to, host_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable

PORT = 7979
kv = Service("kv")


@kv.on("where")
async def where(request: Request) -> str:
    return str(request.node.name)


@dataclass(eq=False)
class Machine:
    """A machine, with the node that starts or runs on it."""

    host: str
    started: float
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    opened: trio.Event = field(default_factory=trio.Event)
    over: trio.Event = field(default_factory=trio.Event)
    took: float = 0.0
    """Seconds from the start of the node until it had joined."""
    ring: tuple[str, ...] = ()
    """The nodes on its ring when it had joined."""
    running: Node | None = None

    @property
    def node(self) -> Node:
        assert self.running is not None, f"{self.host} is not open"
        return self.running

    def sees(self, status: Status = Status.ALIVE) -> set[str]:
        return {member.name for member in self.node.members if member.status is status}


class Machines:
    """The machines of one network."""

    def __init__(self, network: SimulatedNetwork, nursery: trio.Nursery) -> None:
        self.network = network
        self._nursery = nursery

    def start(self, host: str, *services: Service, name: str | None = None, **settings: Any) -> Machine:
        """Start a node on ``host``, by default with the service kv, without waiting for its join."""
        machine = Machine(host, trio.current_time())
        network = self.network.at(host)
        defaults = {"cluster": "c", "profile": "lan", "listen": f"0.0.0.0:{PORT}", "advertise": f"{host}:{PORT}"}
        offered = services if services or "cluster" in settings else (kv,)

        async def live() -> None:
            try:
                with machine.scope:
                    async with open_node(
                        *offered,
                        **{**defaults, **settings},
                        name=name or host,
                        insecure=True,
                        network=network,
                        host=self.network.host(host),
                    ) as node:
                        machine.running, machine.took = node, trio.current_time() - machine.started
                        machine.ring = tuple(node.ring("kv").nodes)
                        machine.opened.set()
                        await trio.sleep_forever()
            finally:
                machine.running = None
                machine.over.set()

        with belonging_to(host):
            self._nursery.start_soon(live, name=f"machine {host}")
        return machine

    async def kill(self, machine: Machine, *, silently: bool = False) -> None:
        """End the process as SIGKILL does, or lose the machine. No ``finally`` block of the node runs."""
        (self.network.freeze if silently else self.network.crash)(machine.host)
        kill_tasks(lambda: [task for task in living_tasks() if host_of(task) == machine.host])
        machine.running = None
        machine.over.set()
        await trio.lowlevel.checkpoint()

    async def wait_opened(self, machines: Iterable[Machine]) -> None:
        for machine in machines:
            await machine.opened.wait()

    async def wait_agreed(self, machines: Iterable[Machine]) -> float:
        """Wait until all see exactly each other alive, and have rings of that size; return the seconds."""
        machines = list(machines)
        began = trio.current_time()
        await self.wait_opened(machines)
        names = {machine.node.name for machine in machines}
        for machine in machines:
            async with machine.node.events() as events:
                if machine.sees() != names:
                    async for _ in events:
                        if machine.sees() == names:
                            break
            await machine.node.wait_ring("kv", nodes=len(names))
        assert all(machine.sees() == names for machine in machines)
        return trio.current_time() - began


@asynccontextmanager
async def open_machines() -> AsyncIterator[Machines]:
    """Open a network without machines; the end of the block cancels all nodes."""
    async with open_simulated_network() as network, trio.open_nursery() as nursery:
        yield Machines(network, nursery)
        nursery.cancel_scope.cancel()
