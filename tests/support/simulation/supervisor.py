"""Lets code in a simulated node end or stall its own process, and restarts the process as Kubernetes would."""

from contextlib import asynccontextmanager

import trio

KILLED_AFTER = 75
"""Seconds that the liveness probe and the grace period of the example manifest take."""


class Processes:
    def __init__(self, cluster, orders):
        self._cluster = cluster
        self._orders = orders
        self.deaths = 0
        self.others = {}
        """By host, the processes that are no nodes of the cluster."""

    def stop(self, name, *, killed_after):
        self._orders.send_nowait((self._replace, self._pause(name), killed_after))

    async def end(self, node):
        """Stand for ``os._exit(1)``."""
        self.stop(node.name, killed_after=0)
        await trio.lowlevel.checkpoint()

    async def stall(self, node, *, wakes_after=None):
        """Stand for ``time.sleep(wakes_after)``, or for an endless loop."""
        if wakes_after is None:
            self.stop(node.name, killed_after=KILLED_AFTER)
        else:
            self._orders.send_nowait((self._wake, self._pause(node.name), wakes_after))
        await trio.lowlevel.checkpoint()

    def _pause(self, name):
        one = self.others.get(name) or next(one for one in self._cluster.nodes if one.name == name)
        one.pause()
        return one

    async def _wake(self, one, after):
        await trio.sleep(after)
        one.resume()

    async def _replace(self, one, after):
        await trio.sleep(after)
        self.deaths += 1
        one.crash()
        await trio.sleep(1)
        await one.restart()


@asynccontextmanager
async def supervise(cluster):
    """Yield `Processes`. The block ends when every process runs again."""
    # A task that a process started itself would stop with that process.
    orders, received = trio.open_memory_channel(100)

    async def follow_orders():
        async for order in received:
            nursery.start_soon(*order)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(follow_orders)
        with orders:
            yield Processes(cluster, orders)
