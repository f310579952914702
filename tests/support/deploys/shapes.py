"""The orders in which platforms start and stop nodes. Each start and stop is orderly, and one node is always ready."""

import math
from dataclasses import dataclass

import trio

from swimring.swim import FULL_SHARE

GRACE_PERIOD = 25
"""Seconds after which a platform would kill a node that drains."""


@dataclass(frozen=True, kw_only=True)
class Habits:
    """What differs between platforms and clusters, beside the order."""

    nodes: int
    age: float
    """Seconds for which the first nodes have run. A node is young for a minute."""
    jitter: float
    """Seconds over which the starts or signals of one order are spread."""
    waits_for_share: bool
    """Whether a node is ready only when it has all its keys, or as soon as it serves."""
    loses_addresses: bool
    """Whether the address of a stopped node is silent, as that of a pod is, or refuses connections."""
    expect: int

    @classmethod
    def draw(cls, dice, shape):
        nodes = SIZES.get(shape) or dice.randint(2, 4)
        return cls(
            nodes=nodes,
            age=dice.choice([2, 65]),
            jitter=dice.choice([0.005, 0.1, 1]),
            waits_for_share=dice.choice([False, True]),
            loses_addresses=dice.choice([False, True]),
            expect=dice.choice([1, nodes // 2 + 1]),
        )


class Platform:
    """Runs nodes. They join by the host name ``all``, and clients use ``ready``."""

    def __init__(self, cluster, nursery, services, habits, dice):
        self.dice = dice
        self.ready = []
        self.on_signal = lambda node: None
        self._cluster = cluster
        self._nursery = nursery
        self._services = services
        self._habits = habits
        self._hosts = []
        self._stops = []

    def _update_names(self):
        self._cluster.network.set_name("all", *self.dice.sample(self._hosts, len(self._hosts)))
        self._cluster.network.set_name("ready", *(node.name for node in self.ready))

    async def pause(self):
        await trio.sleep(self.dice.choice([0, 0.05, 0.3, 2]))

    async def start(self, count=1, *, until_ready=True):
        """Start nodes at once, and return them."""
        started = []
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(self._start, started, until_ready)
        return started

    async def _start(self, started, until_ready):
        await trio.sleep(self.dice.uniform(0, self._habits.jitter))
        self._hosts.append(f"n{len(self._cluster.nodes) + 1}")
        self._update_names()
        [node] = await self._cluster.start(1, *self._services, join=["dns+all:7979"], expect=self._habits.expect)
        started.append(node)
        if until_ready:
            while self._habits.waits_for_share and node.node.serving_state.share < FULL_SHARE:  # noqa: ASYNC110 - a probe
                await trio.sleep(0.25)
            self.ready.append(node)
            self._update_names()

    def stop(self, nodes):
        """Signal the nodes at once, and do not wait for their end."""
        self.ready = [node for node in self.ready if node not in nodes]
        assert self.ready, "the shape leaves no node ready"
        self._update_names()
        for node in nodes:
            self._stops.append(trio.Event())
            self._nursery.start_soon(self._stop, node, self._stops[-1])

    async def _stop(self, node, ended):
        await trio.sleep(self.dice.uniform(0, self._habits.jitter))
        self.on_signal(node)
        with trio.fail_after(GRACE_PERIOD):
            await node.drain()
        ended.set()
        await trio.sleep(0.3)
        if self._habits.loses_addresses:
            self._cluster.network.at(node.name)
            self._cluster.network.freeze(node.name)
        await trio.sleep(1)  # DNS lags
        self._hosts.remove(node.name)
        self._update_names()

    async def wait_stopped(self):
        for ended in self._stops:
            await ended.wait()

    async def roll(self, *, surge, unavailable, old=None):
        """Replace nodes as a Deployment of Kubernetes does, with its two limits as fractions of the cluster."""
        size = len(self.ready)
        old = list(old or self.ready)
        to_start = iter(range(len(old)))
        at_first = min(math.floor(size * unavailable), size - 1, len(old))
        self.stop([old.pop() for _ in range(at_first)])

        async def replace():
            for _ in to_start:
                await self.start()
                if old:
                    self.stop([old.pop()])

        async with trio.open_nursery() as nursery:
            for _ in range(max(1, math.ceil(size * surge) + at_first)):
                nursery.start_soon(replace)


def rolling(*, surge, unavailable, times=1):
    async def deploy(platform):
        for _ in range(times):
            await platform.roll(surge=surge, unavailable=unavailable)

    return deploy


async def one_at_a_time(platform):
    for node in list(platform.ready):
        await platform.start()
        platform.stop([node])
        await platform.wait_stopped()


async def blue_green(platform):
    blue = list(platform.ready)
    await platform.start(len(blue))
    await platform.pause()
    platform.stop(blue)


async def scale_out_and_in(platform):
    await platform.start(6)
    await platform.pause()
    platform.stop(platform.dice.sample(platform.ready, 6))


async def scale_in(platform):
    platform.stop(platform.dice.sample(platform.ready, len(platform.ready) - 2))


async def roll_back(platform):
    """Half of the nodes are replaced, and more are starting, when the deploy is taken back."""
    old = platform.ready[: len(platform.ready) // 2]
    new = await platform.start(len(old))
    platform.stop(old)
    starting = await platform.start(len(old), until_ready=False)
    await platform.pause()
    platform.stop(starting)
    await platform.roll(surge=0.5, unavailable=0.25, old=new)


async def short_lives(platform):
    for _ in range(2):
        nodes = await platform.start(2, until_ready=False)
        await platform.pause()
        platform.stop(nodes)


async def restart_loop(platform):
    """Two new nodes end in order soon after each start, as after an exception, and restart under their names."""

    async def keep_restarting():
        [node] = await platform.start(until_ready=False)
        for _ in range(2):
            await platform.pause()
            await node.drain()
            await node.restart()
        platform.stop([node])

    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(keep_restarting)


SHAPES = {
    "one at a time": one_at_a_time,
    "a quarter at a time": rolling(surge=0.25, unavailable=0.25),
    "half at a time": rolling(surge=0, unavailable=0.5),
    "full surge": rolling(surge=1, unavailable=0),
    "all but one": rolling(surge=1, unavailable=1),
    "two in a row": rolling(surge=1, unavailable=0, times=2),
    "only node": rolling(surge=1, unavailable=0),
    "blue-green": blue_green,
    "scale out and in": scale_out_and_in,
    "scale in": scale_in,
    "roll back": roll_back,
    "short lives": short_lives,
    "restart loop": restart_loop,
}
SIZES = {"only node": 1, "scale out and in": 2, "a quarter at a time": 4, "scale in": 8}
"""The first nodes of the shapes that need a certain number."""
