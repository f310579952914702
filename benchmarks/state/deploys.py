"""What a deploy costs three real nodes whose keys have no replicas, under calls. Linux only.

    python -m benchmarks.state.deploys memory                   # roll nodes that are 77 % full of small states
    python -m benchmarks.state.deploys memory --padding 50000   # the same with large states
    python -m benchmarks.state.deploys latency                  # calls during a drain, beside release 0.9

``memory`` fails if a key is lost, or a process grows by more than 1.5 times its ``state_memory`` (twice with two
nodes). ``latency`` fails if the 99th percentile is more than 1.2 times that of the other release. It needs a quiet
machine.
"""

# ruff: noqa: T201 - a program that prints
import argparse
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from benchmarks.chaos.fleet import ROOT, Broken
from swimring import CallError
from swimring.state import DEFAULT_CAPACITY

from . import many_keys_service as service
from .many_keys import MIB, open_cluster, report

CALLERS = 20
BUSY_KEYS = 2_000
COPY_BYTES = 450
"""What a copy counts besides its padding."""
OPEN_KEY_BYTES = 3_072
MOST_GROWTH = 1.5
MOST_GROWTH_OF_TWO = 2.0
"""The manual's figure for sizing. One of two nodes takes all states, which can fill it to its hard bound."""
MOST_SLOWDOWN = 1.2


class Load:
    """Adds to random keys from a client."""

    def __init__(self):
        self.added = Counter()
        self.unsure = Counter()
        """By key, the failed calls that may have taken effect."""
        self.failures = Counter()
        self.seconds = []
        self._goes_on = True

    @asynccontextmanager
    async def running(self, mesh, keys, *, rate):
        async with trio.open_nursery() as nursery:
            for caller in range(CALLERS):
                nursery.start_soon(self._call, mesh, range(caller, keys, CALLERS), CALLERS / rate)
            yield
            self._goes_on = False

    async def _call(self, mesh, numbers, pause):
        rng = random.Random(numbers.start)
        while self._goes_on:
            await trio.sleep(rng.uniform(0, 2 * pause))
            number = rng.choice(numbers)
            began = trio.current_time()
            try:
                await mesh.within(60).call(service.add, service.key_of(number))
            except CallError as error:
                self.failures[type(error).__name__] += 1
                self.unsure[number] += error.maybe_executed
            else:
                self.added[number] += 1
            self.seconds.append(trio.current_time() - began)

    def is_right(self, number, count):
        least = 1 + self.added[number]
        return least <= count <= least + self.unsure[number]


async def roll_full_nodes(given, options):
    memory = given.state_memory * MIB
    keys = int(given.nodes * given.full * memory / (COPY_BYTES + given.padding))
    called = given.nodes * memory // 4 // (OPEN_KEY_BYTES + given.padding)  # so that open keys take all that they may
    options = ["--state-memory", str(memory), *options]
    peaks = []

    def note(event, figures):
        report(event, figures)
        peaks.extend(one["peak"] for one in figures.values())

    async with open_cluster(given.nodes, options, {"MANY_KEYS_PADDING": str(given.padding)}) as cluster:
        empty = min(one["memory"] for one in (await cluster.ask_all(service.figures)).values())
        await cluster.make_keys(keys, called)
        note("fill", await cluster.ask_all(service.figures))
        cluster.unsettled = 2 * given.rate
        load = Load()
        async with load.running(cluster.mesh, keys, rate=given.rate):
            for name in list(cluster.running):
                note("drain", {name: await cluster.drain(name)})
                await cluster.start(name)
        cluster.unsettled = 0
        await cluster.wait_quiet()
        found = await cluster.for_keys(service.stored, range(keys))
        note("read", await cluster.ask_all(service.figures))
        print(f"events: {dict(cluster.events)}")
    wrong = sum(not load.is_right(number, found.get(number, 0)) for number in range(keys))
    growth = (max(peaks) - empty) / memory
    print(f"{wrong} of {keys:,} keys are lost or wrong")
    print(f"{load.added.total():,} calls were answered; failed: {dict(load.failures)}")
    print(f"a node grew by at most {growth:.2f} times its state_memory, from {empty / MIB:.0f} MiB")
    return not wrong and growth <= (MOST_GROWTH_OF_TWO if given.nodes == 2 else MOST_GROWTH)


async def time_calls_in_drain(source, given, options):
    """Return the seconds of a drain, and those of each call meanwhile."""
    async with open_cluster(3, options, {"PYTHONPATH": str(source)}) as cluster:
        await cluster.make_keys(given.keys, BUSY_KEYS)
        load = Load()
        async with load.running(cluster.mesh, BUSY_KEYS, rate=given.rate):
            await trio.sleep(1)
            load.seconds.clear()
            began = trio.current_time()
            await cluster.drain("n3")
            took = trio.current_time() - began
    if load.failures:
        raise Broken(f"calls have failed: {dict(load.failures)}")
    return took, load.seconds


def copy_sources(commit, folder):
    """Return the folders of a release and of this checkout."""
    other, this = folder / "other", folder / "this"
    other.mkdir()
    archive = subprocess.check_output(["git", "archive", commit, "swimring"], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=other, check=True)
    shutil.copytree(ROOT / "swimring", this / "swimring")
    return {commit: other, "checkout": this}


async def compare_latencies(given, options):
    with tempfile.TemporaryDirectory() as folder:
        sources = copy_sources(given.commit, Path(folder))
        tails = {name: [] for name in sources}
        for _ in range(given.rounds):
            for name, source in sources.items():
                took, seconds = await time_calls_in_drain(source, given, options)
                cuts = [1000 * cut for cut in statistics.quantiles(seconds, n=100)]
                tails[name].append(cuts[98])
                print(f"{name}: left in {took:.1f} s; {len(seconds)} calls, p50 {cuts[49]:.1f}, p99 {cuts[98]:.1f} ms")
    ratio = statistics.median(tails["checkout"]) / statistics.median(tails[given.commit])
    print(f"the median p99 is {ratio:.2f} times that of {given.commit}")
    return ratio <= MOST_SLOWDOWN


def main():
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="Further options go to `swimring run`.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(required=True)
    memory = commands.add_parser("memory")
    memory.set_defaults(run=roll_full_nodes)
    memory.add_argument("--nodes", type=int, choices=[2, 3, 4], default=3)
    memory.add_argument("--full", type=float, default=0.77)
    memory.add_argument("--padding", type=int, default=0, help="bytes in each state")
    memory.add_argument("--state-memory", type=int, default=DEFAULT_CAPACITY // MIB, help="MiB")
    memory.add_argument("--rate", type=int, default=50, help="calls a second")
    latency = commands.add_parser("latency")
    latency.set_defaults(run=compare_latencies)
    latency.add_argument("--commit", default="0297ecff")
    latency.add_argument("--keys", type=int, default=90_000)
    latency.add_argument("--rounds", type=int, default=3)
    latency.add_argument("--rate", type=int, default=400, help="calls a second")
    given, options = parser.parse_known_args()
    sys.exit(0 if trio.run(given.run, given, options) else "FAILED")


if __name__ == "__main__":
    main()
