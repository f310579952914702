"""What many keys cost one node: memory, pauses, calls, a join, a crash and a drain. Linux only.

    python -m benchmarks.state.many_keys                         # 10,000, 100,000 and a million keys
    python -m benchmarks.state.many_keys 100000 --replicas 1     # with a crash
    python -m benchmarks.state.many_keys 1000000 --called 5000   # the other keys are stored directly, which is quick

The nodes are processes of ``swimring run``. Without replicas, n1 begins alone; with one, n1 and n2 each hold all keys.
A *step* is a round of the event loop, without the collections in it. A sample of the keys is checked at the end.

Each node has a ``state_memory`` of 512 MiB, twice the default, since a million keys count as 430 MiB.

The bytes for a key are the growth of resident memory. If Redis is installed, it gets the same counters afterwards.
"""

# ruff: noqa: T201 - a program that prints
import argparse
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from benchmarks.chaos.fleet import ROOT, Broken, free_addresses
from benchmarks.key_value import redis_server
from swimring.client import connect
from swimring.node import NodeProcess

from . import many_keys_service as service

MIB = 1024 * 1024
PORTION = 2_000
"""Keys in one order to a node."""
CALLS = 5_000


class Cluster:
    """Nodes that run `many_keys_service`, and a client of them."""

    def __init__(self, nursery, options, environment):
        self._nursery = nursery
        self._options = options
        self._environment = {**os.environ, **environment}
        self.addresses = dict(zip(("n1", "n2", "n3", "n4"), free_addresses(4), strict=True))
        self.running = {}
        self.events = Counter()
        """The warnings of all nodes, and their verdicts about members."""
        self.empty_memory = {}
        self._last_figures = {}
        self.mesh = None
        self.unsettled = 0
        """Keys that a quiet node may have left to hand off. Each key that a call opens counts for a second."""

    def _read(self, name, line):
        if line.startswith("last figures"):
            self._last_figures[name] = json.loads(line.removeprefix("last figures"))
        elif line.startswith("{"):
            record = json.loads(line)
            if record.get("level", "info").lower() != "info" or record.get("event") in {
                "member.suspect",
                "member.dead",
            }:
                self.events[record.get("event")] += 1
        elif line != f"{name} leaves":
            print(f"{name}: {line}")

    async def launch(self, name):
        command = [sys.executable, "-P", "-m", "swimring", "run", f"{service.__file__}:app", "--supervised"]
        command += ["--name", name, "--listen", self.addresses[name], "--admin", "off", "--log-format", "json"]
        command += [f"--join={address}" for address in self.addresses.values()]
        process = NodeProcess(name, [*command, *self._options], on_line=self._read, environment=self._environment)
        await self._nursery.start(process.run)
        if await process.wait_serving() is None:
            raise Broken(f"{name} did not start")
        self.running[name] = process

    async def start(self, name):
        if name not in self.running:
            await self.launch(name)
        with trio.fail_after(60):
            await self.mesh.wait_ring(service.app.name, nodes=len(self.running))
            self.empty_memory[name] = await self._ask(name, service.start_meter)
        await self.wait_quiet()

    async def drain(self, name):
        """Let a node leave, and return its last figures."""
        process = self.running.pop(name)
        process.drain()
        if status := await process.wait_ended():
            raise Broken(f"{name} left with status {status}")
        return self._last_figures.pop(name)

    async def _ask(self, name, handler, **arguments):
        """Call one node, by a key without a state that it owns."""
        ring = self.mesh.ring(service.app.name)
        key = next(key for key in map(str, range(100_000)) if ring.lookup(key) == name)
        return await self.mesh.call(handler, key, **arguments)

    async def ask_all(self, handler, **arguments):
        answers = dict.fromkeys(self.running)

        async def ask(name):
            answers[name] = await self._ask(name, handler, **arguments)

        with trio.fail_after(300):
            async with trio.open_nursery() as nursery:
                for name in answers:
                    nursery.start_soon(ask, name)
        return answers

    async def wait_quiet(self):
        """Wait until all nodes are ready, and twice in a row have had nothing to hand off."""
        quiet = 0
        with trio.fail_after(1800):
            while quiet < 2:
                await trio.sleep(1)
                answers = await self.ask_all(service.is_quiet, members=len(self.running), keys_left=self.unsettled)
                quiet = quiet + 1 if all(answers.values()) else 0

    async def for_keys(self, handler, numbers, **arguments):
        """Give all nodes these keys in portions; return the last answer for each key."""
        found = {}
        for begin in range(0, len(numbers), PORTION):
            answers = await self.ask_all(handler, numbers=list(numbers[begin : begin + PORTION]), **arguments)
            for pairs in answers.values():
                found.update(pairs or ())
        return found

    async def call_keys(self, action, numbers):
        return await self.for_keys(service.call_own, numbers, action=action)

    async def make_keys(self, keys, called):
        """Make keys with the state 1: so many by calls, or all of them."""
        called = min(keys, called or keys)
        await self.call_keys("add", range(called))
        await self.for_keys(service.plant, range(called, keys))


@asynccontextmanager
async def open_cluster(nodes, options, environment):
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, options, environment)
        await cluster.launch("n1")
        async with connect(*cluster.addresses.values(), cluster=service.app.name) as cluster.mesh:
            for name in list(cluster.addresses)[:nodes]:
                await cluster.start(name)
            yield cluster
        nursery.cancel_scope.cancel()


def report(event, figures):
    for name, one in figures.items():
        print(
            f"{event:>10} {name}: {one['cpu']:6.1f} s of processor, longest step {one['step']:.3f} s, collection "
            f"{one['collection']:.3f} s, {one['memory'] / MIB:4.0f} MiB (peak {one['peak'] / MIB:.0f}), "
            f"{one.get('open', 0):.0f} of {one.get('copies', 0):.0f} keys open",
            flush=True,
        )


async def fill(cluster, keys, called):
    empty = (await cluster.ask_all(service.figures))["n1"]
    await cluster.make_keys(keys, called)
    full = await cluster.ask_all(service.figures, collect=True)
    report("fill", full)
    print(f"{(full['n1']['memory'] - empty['memory']) / keys:10.0f} bytes for a key on n1")


async def measure(keys, options, source):
    settings = ["--profile", "lan", "--state-memory", f"{options.state_memory}MiB", "--hand-over-within", "1h"]
    environment = {"MANY_KEYS_REPLICAS": str(options.replicas), "PYTHONPATH": source}
    async with open_cluster(1 + options.replicas, settings, environment) as cluster:
        await fill(cluster, keys, options.called)
        sample = random.Random(1).sample(range(keys), min(keys, CALLS))
        expected = Counter(sample)
        for which, numbers in ("100 keys", sample[:100] * (CALLS // 100)), ("any key", sample):
            await cluster.call_keys("add", numbers)
            expected.update(numbers)
            seconds = sum(one["cpu"] for one in (await cluster.ask_all(service.figures)).values())
            print(f"{seconds / len(numbers) * 1e6:10.0f} µs for a write of {which}, with its caller")
        await cluster.start("n3")
        report("join", await cluster.ask_all(service.figures))
        if options.replicas:
            cluster.running.pop("n3").kill()
            await cluster.wait_quiet()
            report("crash", await cluster.ask_all(service.figures))
        report("drain", {"n1": await cluster.drain("n1"), **await cluster.ask_all(service.figures)})
        print(f"    events: {dict(cluster.events)}")
        if await cluster.call_keys("read", sample) != expected:
            raise Broken("a key has a wrong state")


def resident_bytes(process):
    pages = int(Path(f"/proc/{process}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def measure_redis(keys):
    if shutil.which("redis-server") is None:
        print("without Redis: apt install redis-server")
        return
    increments = "".join(f"INCR {service.key_of(number)}\r\n" for number in range(keys))
    with redis_server() as port:
        client = ["redis-cli", "-p", port]
        description = subprocess.check_output([*client, "info", "server"], text=True)
        server = dict(re.findall(r"(\w+):(\S+)", description))
        empty = resident_bytes(server["process_id"])
        subprocess.check_output([*client, "--pipe"], input=increments, text=True)
        full = resident_bytes(server["process_id"])
    print(f"{(full - empty) / keys:10.0f} bytes for a key in Redis {server['redis_version']}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("keys", type=int, nargs="*", default=[10_000, 100_000, 1_000_000])
    parser.add_argument("--called", type=int, help="make only so many of the keys by calls")
    parser.add_argument("--replicas", type=int, choices=[0, 1], default=0)
    parser.add_argument("--state-memory", type=int, default=512, help="MiB; a million keys count 430")
    parser.add_argument("--commit", help="measure the nodes of another release, such as 51d47908 for 0.6")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        if options.commit:
            archive = subprocess.check_output(["git", "archive", options.commit, "swimring"], cwd=ROOT)
            subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
        for keys in options.keys:
            print(f"{keys:,} keys")
            trio.run(measure, keys, options, folder if options.commit else str(ROOT))
            measure_redis(keys)


if __name__ == "__main__":
    main()
