"""Starts a cluster on this machine for ``swimring bench``, and measures the processor time of its nodes.

The cluster has a random name and ignores the user's settings, so that it cannot join another one.
"""

import os
import secrets
import sys
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

from swimring.cli.running.fleet import Fleet, clean_environment, open_fleet
from swimring.errors import NotJoined
from swimring.node import NodeProcess

RUN: Final = "run"
OBSERVERS: Final = (RUN, "nobody", "metrics", "tracing", "sampled")
"""Observers of the nodes: those of `swimring run`; none; Prometheus; OpenTelemetry that samples nothing, or all."""
_MAX_LINES: Final = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchCluster:
    """Nodes that serve.

    Attributes:
        cluster: the cluster's name.
        addresses: HOST:PORT of each node.
        processes: the nodes' processes.
    """

    cluster: str
    addresses: tuple[str, ...]
    processes: tuple[NodeProcess, ...]

    def cpu(self) -> float | None:
        """Return the seconds of CPU time that all nodes have used; None where the system does not report it."""
        spent = [process.cpu() for process in self.processes]
        return None if None in spent else sum(seconds for seconds in spent if seconds is not None)


@asynccontextmanager
async def start_cluster(target: str, *, nodes: int, observers: str = RUN) -> AsyncIterator[BenchCluster]:
    """Run nodes of `target` on this machine while the block runs. `observers` is one of `OBSERVERS`.

    Raises:
        NotJoined: a node did not start. The text has the last lines of its output.
    """
    cluster = f"bench-{secrets.token_hex(3)}"
    output = deque[str](maxlen=_MAX_LINES)
    # The first node gets a seed at which nothing listens. Without any, it would look for other nodes on this machine.
    join = "127.0.0.1:1"

    def command(label: str) -> list[str]:
        options = ["--cluster", cluster, "--name", label, "--listen", "127.0.0.1:0", "--join", join]
        if observers != RUN:
            return [sys.executable, "-m", "swimring.cli.bench.observed_node", observers, target, *options]
        quiet = ["--config", os.devnull, "--admin", "off", "--log-level", "warning", "--supervised"]
        return [sys.executable, "-m", "swimring", "run", target, *options, *quiet]

    async with open_fleet(
        command, on_line=lambda _label, line: output.append(line), environment=clean_environment()
    ) as fleet:
        addresses: list[str] = []
        for number in range(1, nodes + 1):
            addresses.append(await _start(fleet, f"n{number}", output))
            join = addresses[0]
        yield BenchCluster(cluster=cluster, addresses=tuple(addresses), processes=tuple(fleet.processes.values()))
        await fleet.drain()


async def _start(fleet: Fleet, label: str, output: deque[str]) -> str:
    process = await fleet.start(label)
    serving = await process.wait_serving()
    if serving is None:
        raise NotJoined(f"{label} did not start (status {process.status}): {' '.join(output) or 'it printed nothing'}")
    return serving.address
