"""Roll four nodes with the default settings and a million keys without replicas, under calls.

Calls make the keys. At the end, the state of each is looked up at its owner, and calls read a sample. The run fails if
a key is lost, a call fails, a node is declared dead or needs more than 25 s to leave, or a process grows by more than
1.5 times its ``state_memory``. It needs Linux and 2 GiB of memory.
"""

# ruff: noqa: T201 - a program that prints
import argparse
import random
import sys
from collections import Counter

import trio

from swimring import CallError
from swimring.state import DEFAULT_CAPACITY

from . import many_keys_service as service
from .many_keys import MIB, open_cluster, report

CALLERS = 10
PAUSE = 0.05
ANSWERS_WITHIN = 10
MOST_GROWTH = 1.5
LEAVES_WITHIN = 25
"""Seconds. Kubernetes grants 30."""


class Load:
    """Adds to random keys from a client, and checks each answer. No two callers share a key."""

    def __init__(self, mesh, keys):
        self._mesh = mesh
        self._keys = keys
        self.added = Counter()
        self.failures = []
        self.slowest = 0.0
        self.goes_on = True

    async def run(self, caller):
        rng = random.Random(caller)
        while self.goes_on:
            number = rng.randrange(caller, self._keys, CALLERS)
            began = trio.current_time()
            try:
                with trio.fail_after(ANSWERS_WITHIN):
                    total = await self._mesh.call(service.add, service.key_of(number))
            except (CallError, trio.TooSlowError) as error:
                self.failures.append(f"key {number}: {error!r}")
            else:
                self.added[number] += 1
                if total != 1 + self.added[number]:
                    self.failures.append(f"key {number}: {total} instead of {1 + self.added[number]}")
            self.slowest = max(self.slowest, trio.current_time() - began)
            await trio.sleep(PAUSE)


async def roll(keys, called, state_memory, options):
    """Return whether all checks hold."""
    growths = []
    drains = []

    def note(event, figures):
        report(event, figures)
        growths.extend(one["peak"] - cluster.empty_memory[name] for name, one in figures.items())

    async with open_cluster(4, ["--state-memory", str(state_memory), *options], {}) as cluster:
        await cluster.make_keys(keys, called)
        note("fill", await cluster.ask_all(service.figures))
        cluster.unsettled = round(2 * CALLERS / PAUSE)
        load = Load(cluster.mesh, keys)
        async with trio.open_nursery() as nursery:
            for caller in range(CALLERS):
                nursery.start_soon(load.run, caller)
            for name in list(cluster.running):
                began = trio.current_time()
                note("drain", {name: await cluster.drain(name)})
                left = trio.current_time()
                drains.append(left - began)
                await cluster.start(name)
                print(f"{name} left in {left - began:.0f} s, and was ready {trio.current_time() - left:.0f} s later")
            load.goes_on = False
        cluster.unsettled = 0
        await cluster.wait_quiet()
        found = await cluster.for_keys(service.stored, range(keys))
        found |= await cluster.call_keys("read", range(0, keys, 100))
        note("read", await cluster.ask_all(service.figures))
        events = cluster.events.copy()
    wrong = sum(found.get(number) != 1 + load.added[number] for number in range(keys))
    growth = max(growths) / state_memory
    print(f"{wrong} of {keys:,} keys are lost or wrong")
    print(f"{load.added.total():,} calls were answered, the slowest in {load.slowest:.1f} s")
    print(f"{len(load.failures)} calls failed", *load.failures[:5], sep="\n  ")
    print(f"{events['member.dead']} times a node was declared dead; all events: {dict(events)}")
    print(f"a node grew by at most {max(growths) / MIB:.0f} MiB, {growth:.2f} times its state_memory")
    return not (wrong or load.failures or events["member.dead"] or growth > MOST_GROWTH or max(drains) > LEAVES_WITHIN)


def main():
    parser = argparse.ArgumentParser(description=__doc__, epilog="Further options go to `swimring run`.")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--called", type=int, help="make only so many of the keys by calls, at least 100")
    parser.add_argument("--state-memory", type=int, default=DEFAULT_CAPACITY // MIB, help="MiB")
    given, options = parser.parse_known_args()
    sys.exit(0 if trio.run(roll, given.keys, given.called, given.state_memory * MIB, options) else "FAILED")


if __name__ == "__main__":
    main()
