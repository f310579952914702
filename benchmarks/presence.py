"""What people in one place cost: processor time of two nodes on loopback, in one process."""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import time
from typing import TYPE_CHECKING

import trio

from swimring.node import open_node
from swimring.recipes import Presence

if TYPE_CHECKING:
    from swimring import Node

PEOPLE = (1, 100, 1_000, 10_000)

room = Presence("room", str)


class Crowd:
    """People who come at once and go at once, while one watcher looks."""

    def __init__(self, nodes: list[Node], count: int) -> None:
        self.nodes = nodes
        self.count = count
        self.inside = 0
        self.complete = trio.Event()
        self.leaving = trio.Event()

    async def visit(self, number: int) -> None:
        async with room.join(self.nodes[number % 2], f"lobby {self.count}", f"person {number}", "#1d5fd1"):
            self.inside += 1
            if self.inside == self.count:
                self.complete.set()
            await self.leaving.wait()

    async def measure(self) -> list[float]:
        """Return the microseconds for each person who comes, for each one who goes, and for a list of all."""
        async with room.watch(self.nodes[0], f"lobby {self.count}") as changes, trio.open_nursery() as nursery:
            began = time.process_time()
            for number in range(self.count):
                nursery.start_soon(self.visit, number)
            await self.complete.wait()
            while len((await anext(changes)).present) < self.count:
                pass
            came = time.process_time()
            assert len(await room.people(self.nodes[1], f"lobby {self.count}")) == self.count
            listed = time.process_time()
            self.leaving.set()
            while (await anext(changes)).present:
                pass
            left = time.process_time()
        return [1e6 * (came - began) / self.count, 1e6 * (left - listed) / self.count, 1e6 * (listed - came)]


async def main() -> None:
    print("| people | one comes | one goes | a list of all |\n|---:|---:|---:|---:|")
    async with (
        open_node(room, cluster="bench", name="a", listen="127.0.0.1:0", join=["127.0.0.1:1"]) as one,
        open_node(room, cluster="bench", name="b", listen="127.0.0.1:0", join=[str(one.me.address)]) as other,
    ):
        for node in (one, other):
            await node.wait_ring("room", nodes=2)
        for count in PEOPLE:
            rounds = [await Crowd([one, other], count).measure() for _ in range(3 if count > 1 else 30)]
            medians = [sorted(figures)[len(rounds) // 2] for figures in zip(*rounds, strict=True)]
            print(f"| {count:,} | " + " | ".join(f"{figure:,.0f} µs" for figure in medians) + " |", flush=True)


if __name__ == "__main__":
    trio.run(main)
