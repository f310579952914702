"""A node with all recipes that keeps using them, and checks each answer. The previous release runs it too.

``python recipe_load.py NAME SEED`` serves until SIGTERM. A failed call or a wrong answer ends it with status 1.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import itertools
import logging
import sys

import trio

from swimring import Node, open_node
from swimring.recipes import (
    Cache,
    KeyValue,
    Locks,
    Message,
    Presence,
    Registry,
    Run,
    Schedule,
    Sets,
    SortedSets,
    Topics,
)

KEYS = 4


async def render(key: str) -> str:
    return key.upper()


counts, pages = KeyValue("counts", int, replicas=1), Cache("pages", str, load=render, fresh_for=1)
tags, scores = Sets("tags", int, replicas=1), SortedSets("scores", str, replicas=1)
news, room = Topics("news", int), Presence("room", str)
registry, locks, jobs = Registry("registry"), Locks("locks", replicas=1), Schedule("jobs", replicas=1)
SERVICES = (counts, pages, tags, scores, news, room, registry, locks, jobs)


@jobs.run("tick", every=1)
async def tick(run: Run) -> None:
    await counts.add(run.node, "ticks")


class Load:
    """Uses keys that have the name of its node in them, so that it knows every answer."""

    def __init__(self, node: Node, *, pause: float) -> None:
        self._node = node
        self._pause = pause
        self.rounds = 0
        self.ended = trio.Event()
        self._stopped = trio.Event()

    def stop(self) -> None:
        """Let `run` return after the current round."""
        self._stopped.set()

    async def run(self) -> None:
        node, name, fence = self._node, self._node.name, 0
        async with (
            locks.hold(node, f"kept by {name}"),
            room.join(node, "lobby", name, "here"),
            registry.announce(node, "nodes", f"{name}:1"),
            news.subscribe(node, f"{name}/+") as messages,
        ):
            for number in itertools.takewhile(lambda _: not self._stopped.is_set(), itertools.count()):
                key, turn = f"{name}-{number % KEYS}", number // KEYS + 1
                with trio.fail_after(30):
                    assert await counts.add(node, key) == turn
                    assert await tags.add(node, key, turn) == 1
                    assert await tags.members(node, key) == set(range(1, turn + 1))
                    assert await scores.increment(node, key, "ada", 1) == turn
                    assert await pages.get(node, key) == key.upper()
                    await news.publish(node, f"{name}/{number % KEYS}", number)
                    while not isinstance(message := await anext(messages), Message):
                        assert not message.count, message
                    assert message.payload == number
                    assert name in await room.people(node, "lobby")
                    assert f"{name}:1" in [str(one.address) for one in await registry.find(node, "nodes")]
                    async with locks.hold(node, "shared") as lock:
                        assert lock.fence.number > fence
                        fence = lock.fence.number
                    await jobs.status(node, "tick")
                self.rounds += 1
                if self.rounds == KEYS:
                    print(f"{name} has used all recipes", flush=True)
                if self.rounds >= KEYS:
                    with trio.move_on_after(self._pause):
                        await self._stopped.wait()
        self.ended.set()


async def main(name: str, seed: str) -> None:
    zone = name[-1]
    async with (
        open_node(*SERVICES, name=name, zone=zone, cluster="rolled", listen="127.0.0.1:0", join=[seed]) as node,
        trio.open_nursery() as nursery,
    ):
        load = Load(node, pause=1.5)
        nursery.start_soon(load.run)
        await node.wait_stop_asked()
        load.stop()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    trio.run(main, *sys.argv[1:])
