"""Durable increments on PostgreSQL beside release 0.3: `python -m benchmarks.durable.beside_release`.

Each release has three nodes and a server of its own. Both run all the time and get the load in short turns, so other
work on the machine hits them alike. The client is today's for both.
"""

# ruff: noqa: ASYNC220, T201, TID251 - a program that starts nodes, measures time, and prints
import argparse
import asyncio
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

from benchmarks.chaos import durable_service
from benchmarks.chaos.durable import open_database
from benchmarks.chaos.fleet import free_addresses
from benchmarks.rpc.installation import ROOT, extract_release
from swimring.client import connect

from .__main__ import KEYS, once_it_answers

RELEASE = "9f41d487"
NODES = 3
BACKENDS = "SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()"


def processor_time(processes):
    return sum(time.clock_gettime(~process << 3 | 2) for process in processes)  # clock_getcpuclockid of Linux


class Cluster:
    """Nodes that import swimring from ``source``."""

    async def start(self, stack, source):
        url, server = stack.enter_context(open_database("postgresql"))
        addresses, self._nodes, self._counts = free_addresses(NODES), [], Counter()
        for address in addresses:
            command = [sys.executable, "-m", "swimring", "run", f"{durable_service.__file__}:app", "--admin", "off"]
            command += ["--listen", address, "--join", addresses[0], "--storage", url]
            variables = {**os.environ, "PYTHONPATH": str(source)}
            node = stack.enter_context(subprocess.Popen(command, cwd=source, env=variables, stderr=subprocess.DEVNULL))
            stack.callback(node.kill)
            self._nodes.append(node.pid)
        self._mesh = await once_it_answers(lambda: stack.enter_async_context(connect(*addresses)))
        await self._mesh.wait_ring("counter", nodes=NODES)
        await asyncio.sleep(3)  # the nodes take their keys in steps
        await asyncio.gather(*(self._add(range(first, KEYS, 100)) for first in range(100)))  # opens all keys
        self._database = [process for (process,) in server.execute(BACKENDS)]

    async def _add(self, keys):
        for key in keys:
            self._counts[key] += 1
            assert await self._mesh.call(durable_service.add, f"k{key}") <= self._counts[key], "a count is wrong"

    async def measure(self, callers, seconds):
        """Return the number of increments, their seconds, and the processor time of nodes, database and client."""
        rng, parts = random.Random(0), (self._nodes, self._database, [os.getpid()])

        def draw_keys():
            while time.perf_counter() < began + seconds:
                yield rng.randrange(KEYS)

        counted, before, began = self._counts.total(), list(map(processor_time, parts)), time.perf_counter()
        await asyncio.gather(*(self._add(draw_keys()) for _ in range(callers)))
        used = [processor_time(part) - start for part, start in zip(parts, before, strict=True)]
        return self._counts.total() - counted, time.perf_counter() - began, *used


def figures_of(turns):
    count, seconds, *used = map(sum, zip(*turns, strict=True))
    return count / seconds, *(part / count * 1e6 for part in (*used, sum(used)))


async def compare(released, given):
    async with AsyncExitStack() as stack:
        clusters = Cluster(), Cluster()
        for cluster, source in zip(clusters, (released, ROOT), strict=True):
            await cluster.start(stack, source)
        rounds = [[await one.measure(given.callers, given.seconds) for one in clusters] for _ in range(given.rounds)]
    print(f"{given.rounds} rounds; {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}\n")
    print("| | 0.3 | today | ratio |\n|---|---:|---:|---:|")
    names = "increments a second", "µs in the nodes", "µs in PostgreSQL", "µs in the client", "µs in all"
    for name, before, now in zip(names, *map(figures_of, zip(*rounds, strict=True)), strict=True):
        print(f"| {name} | {before:,.0f} | {now:,.0f} | {now / before:.2f} |")


def main():
    parser = argparse.ArgumentParser(prog="python -m benchmarks.durable.beside_release", description=__doc__)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seconds", type=float, default=1.5, help="of each turn")
    parser.add_argument("--callers", type=int, default=100, help="increments at a time")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        released = Path(folder, RELEASE)
        if (reason := extract_release(released, RELEASE)) is not None:
            sys.exit(f"the history of this checkout does not reach {RELEASE}: {reason}")
        codec = Path("swimring/mux/_native.pyx")
        if (released / codec).read_bytes() == (ROOT / codec).read_bytes():
            for compiled in (ROOT / codec.parent).glob("*.so"):
                shutil.copy(compiled, released / codec.parent)
        else:
            os.environ["SWIMRING_NATIVE"] = "0"  # for both
        asyncio.run(compare(released, given))


if __name__ == "__main__":
    main()
