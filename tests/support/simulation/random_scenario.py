"""A random run with every fault of a simulated cluster, to show that a seed repeats it."""

from __future__ import annotations

import random
import uuid
from typing import TYPE_CHECKING

import trio

from swimring.service import Request, Service
from swimring.testing import (
    FAULT_KINDS,
    MORE_FAULT_KINDS,
    FaultStep,
    Latency,
    SimCluster,
    dice,
    open_sim_cluster,
)

if TYPE_CHECKING:
    from swimring.node import Node

NODES = 5
OF_NODES = {"crash", "freeze", "drain", "wipe", "replace", "pause", "slow", "weight", "join"}


def notes() -> Service:
    """Return a service that uses clocks, random numbers, identifiers, files and sets of strings."""
    service = Service("notes")

    @service.on("write", idempotent=True)
    async def write(request: Request, text: str) -> str:
        host, store = request.node.host, request.node.store
        identifier = uuid.UUID(bytes=host.entropy(16), version=4)
        words = sorted({text, str(identifier), request.node.name})  # unsorted it would follow the hash seed
        line = f"{host.wall_ms()} {host.boot_time():.6f} {host.rng.random()} {random.random()} {words}\n"  # noqa: TID251
        await store.append("notes", line.encode())
        if len(text) % 2:
            await store.sync("notes")
        if len(text) % 5 == 0:
            await store.write("last", line.encode())
        return line

    return service


async def run_every_fault(cluster: SimCluster, rng: random.Random) -> None:
    """Run a step of each kind. Three nodes end in turn, while the others have faults of links, clocks and disks."""
    kinds = [kind for kind in FAULT_KINDS + MORE_FAULT_KINDS if kind != "power cut"]
    rng.shuffle(kinds)
    in_turn = [
        FaultStep(0, kind, (f"n{rng.randint(3, 5)}",), rng.uniform(0.5, 3)) for kind in kinds if kind in OF_NODES
    ]
    with cluster.torn_writes(), cluster.forgetful_disk():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.run_faults, in_turn)
            for at, kind in enumerate(kind for kind in kinds if kind not in OF_NODES):
                step = FaultStep(at, kind, (f"n{rng.randint(1, 2)}",), rng.uniform(1, 8))
                nursery.start_soon(cluster.run_faults, [step])
        await cluster.power_cut()


async def scenario(seed: int) -> str:
    """Run the scenario; return its trace, outcomes and history as text."""
    service = notes()

    async def write(node: Node, number: int) -> str:
        line: str = await node.request(
            {"ns": "notes", "cmd": "write", "key": f"k{number % 17}", "text": "x" * (number % 11)}, idempotent=True
        )
        return line

    async with open_sim_cluster(latency=Latency(low=0.001, high=0.003, tail=0.001)) as cluster:
        await cluster.start(NODES, service)
        await cluster.settled()
        async with cluster.load(write, rate=6, patience=30) as load:
            await run_every_fault(cluster, dice("everything", seed))
        await cluster.nothing_left()
        kept = [sorted(node.disk.files) for node in cluster.nodes]
        outcomes = sorted((outcome.name, count) for outcome, count in load.outcomes.items())
        told = [(record.number, record.asker, record.latency, record.value) for record in load.records]
        lines = [cluster.network.trace.digest, outcomes, kept, cluster.history.schedule(), cluster.history.timeline()]
        return f"{lines} {told} {random.random()}"  # noqa: TID251 - the dice of the module are seeded, too
