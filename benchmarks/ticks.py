"""The processor time of one tick of a game, as a task of a key's resource and as a reminder: ``nox -s bench -- ticks``.

Two nodes run in this process, and talk over loopback. They have 10 games of 4 players, which tick 20 times a second.
A figure is the processor time of the whole process, divided by the ticks. So it includes the replica or SQLite, and the
nodes' idle work. The plain loop runs beside the same two nodes, without keys.
Each figure is the median of three rounds.
"""

# ruff: noqa: T201 - a program that prints
import logging
import statistics
import tempfile
import time
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import trio

from swimring import Reminder, Request, Service, open_node

GAMES = 10
RATE = 20
SECONDS = 2
ROUNDS = 3
PLAIN = "a plain Trio loop, which saves nothing"
EACH_SECOND = "a resource's task that saves once a second"
EACH_TICK = "a resource's task that saves each tick"
REMINDER = "a reminder"


@dataclass
class World:
    ticks: int = 0
    players: dict[str, int] = field(default_factory=lambda: dict.fromkeys("abcd", 0))


class Games:
    def __init__(self, loop: str, **options) -> None:
        self.ticks = 0
        self.app = Service("games")
        worlds = self.app.own_keys(World, **{"replicas": 0} | options)

        @self.app.on("start", once=True)
        async def start(request: Request) -> None:
            if loop == REMINDER:
                await worlds.of(request).remind("tick", after=1 / RATE)

        @worlds.on_reminder("tick", once=True)
        async def tick(request: Request, _reminder: Reminder) -> None:
            self.advance(worlds.of(request).state)
            await worlds.of(request).remind("tick", after=1 / RATE)

        @asynccontextmanager
        async def ticking(request: Request):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.tick_in_turns, worlds.of(request), RATE if loop == EACH_SECOND else 1)
                yield
                nursery.cancel_scope.cancel()

        if loop in (EACH_SECOND, EACH_TICK):
            worlds.resource(ticking)
        self.start = start

    def advance(self, world: World) -> None:
        self.ticks += 1
        world.ticks += 1
        for name in world.players:
            world.players[name] += 1

    async def tick_plainly(self) -> None:
        world = World()
        while True:
            await trio.sleep(1 / RATE)
            self.advance(world)

    async def tick_in_turns(self, own, save_every: int) -> None:
        while True:
            await trio.sleep(1 / RATE)
            async with own.turn(save=False):
                self.advance(own.state)
                if own.state.ticks % save_every == 0:
                    await own.checkpoint()


async def microseconds(loop: str, options: dict) -> float:
    games = Games(loop, **options)
    with tempfile.TemporaryDirectory() as folder:
        settings = {"listen": "127.0.0.1:0", "profile": "lan", "gradual": False, "storage": f"{folder}/games.sqlite"}
        async with (
            open_node(games.app, name="a", join=["127.0.0.1:1"], expect=1, **settings) as node,
            open_node(games.app, name="b", join=[node.me.address], **settings),
            trio.open_nursery() as nursery,
        ):
            await node.wait_ring("games", nodes=2)
            for number in range(GAMES):
                if loop == PLAIN:
                    nursery.start_soon(games.tick_plainly)
                else:
                    await node.call(games.start, str(number))
                await trio.sleep(1 / RATE / GAMES)  # real games do not tick in step
            await trio.sleep(0.5)
            rounds = []
            for _ in range(ROUNDS):
                games.ticks, began = 0, time.process_time()
                await trio.sleep(SECONDS)
                rounds.append((time.process_time() - began) / games.ticks * 1e6)
            nursery.cancel_scope.cancel()
    return statistics.median(rounds)


def main() -> None:
    logging.disable(logging.WARNING)  # of new databases, and of games that end with their nodes
    print("| µs of processor time for a tick | `replicas=1` | durable, on SQLite |\n|---|---|---|")
    found = {}
    for loop in (PLAIN, EACH_SECOND, EACH_TICK, REMINDER):
        found[loop] = [trio.run(microseconds, loop, options) for options in ({"replicas": 1}, {"durable": True})]
        print(f"| {loop} |", *(f"{round(cost, -1):,.0f} |" for cost in found[loop]))
    shares = (f"{cheap / costly:.0%}" for cheap, costly in zip(found[EACH_SECOND], found[REMINDER], strict=True))
    print(f"A tick that saves once a second costs {' and '.join(shares)} of a reminder's.")


if __name__ == "__main__":
    main()
