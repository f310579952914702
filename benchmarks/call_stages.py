"""Where the time of one call at a time goes, stage by stage on both sides: `nox -s bench -- call_stages`.

A stage lasts from one mark to the next: the wait for the socket is over, bytes are read, an iteration of the event loop
ends, bytes are written, the next wait begins. Medians of 3,000 calls with `within=`. Marks cost about a microsecond
each.
"""

# ruff: noqa: T201, TID251 - a program prints, and this one measures
from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from itertools import pairwise
from statistics import median
from time import perf_counter

import trio

from benchmarks.rpc.peers.with_swimring import FIELDS, KEY, bench
from swimring import open_node

CALLS = 4_000
MESSAGE = {"ns": "bench", "cmd": "greet", "key": KEY, **FIELDS}


class Marks(trio.abc.Instrument):
    """Notes when each stage of this process begins."""

    def __init__(self) -> None:
        self._marks: list[tuple[str, float]] = []
        read, write = os.read, os.write

        def marked_read(descriptor: int, size: int) -> bytes:
            self._add("read")
            data = read(descriptor, size)
            self._add("work")
            return data

        def marked_write(descriptor: int, data: bytes) -> int:
            self._add("write")
            size = write(descriptor, data)
            self._add("rest")
            return size

        os.read, os.write = marked_read, marked_write

    def before_io_wait(self, timeout: float) -> None:
        self._add("wait" if timeout else "turn")

    def after_io_wait(self, _timeout: float) -> None:
        self._add("wake")

    def _add(self, stage: str) -> None:
        self._marks.append((stage, perf_counter()))

    def report(self, side: str) -> None:
        """Print the stages of the most frequent sequence from one wait to the next."""
        starts = [place for place, (stage, _) in enumerate(self._marks) if stage == "wait"]
        calls = [self._marks[start : end + 1] for start, end in pairwise(starts)]
        usual = Counter(tuple(stage for stage, _ in call) for call in calls).most_common(1)[0][0]
        same = [[at for _, at in call] for call in calls if tuple(stage for stage, _ in call) == usual]
        stages = [median(one[place + 1] - one[place] for one in same) for place in range(len(usual) - 1)]
        print(f"{side}: {', '.join(f'{name} {took * 1e6:.0f}' for name, took in zip(usual, stages, strict=False))} µs")


async def serve() -> None:
    async with open_node(bench, cluster="bench", name="server", listen="127.0.0.1:0", join=["127.0.0.1:1"]) as node:
        print(node.me.address, flush=True)
        marks = Marks()
        trio.lowlevel.add_instrument(marks)
        await trio.to_thread.run_sync(sys.stdin.read)
    marks.report("server")


async def call(address: str) -> None:
    async with open_node(cluster="bench", name="client", listen="127.0.0.1:0", join=[address], weight=0) as node:
        await node.wait_ring("bench", nodes=1)
        for _ in range(CALLS // 4):
            await node.request(MESSAGE, within=30)
        marks = Marks()
        trio.lowlevel.add_instrument(marks)
        for _ in range(CALLS):
            await node.request(MESSAGE, within=30)
    marks.report("caller")


def main() -> None:
    if sys.argv[1:] == ["serve"]:
        trio.run(serve)
        return
    command = [sys.executable, "-m", "benchmarks.call_stages", "serve"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdin is not None
        assert server.stdout is not None
        trio.run(call, server.stdout.readline().strip())
        server.stdin.close()
        print(server.stdout.read().strip())


if __name__ == "__main__":
    main()
