"""What a hasty operator does to a cluster. Nothing crashes, and no node is killed."""

import math

import trio

from swimring import Address

OPERATIONS = ("roll", "roll_with_probe", "surge", "scale_in", "scale_out", "restart", "cordon")
MOST_NODES = 6


class Operator:
    """Starts and stops nodes. At least ``fewest`` of them always run, and are neither cordoned nor leaving."""

    def __init__(self, cluster, rng, *, fewest, **settings):
        self._cluster = cluster
        self._rng = rng
        self._fewest = fewest
        self._settings = {**settings, "join": [self]}
        self.services = []
        """What new nodes run. A node that restarts keeps its version."""
        self.serving = []
        self.unsaved = 0

    async def addresses(self):
        """Return the seeds, as the DNS of a headless service does."""
        names = [one.name for one in self.serving] or ["n1"]
        return [Address(name, 7979) for name in names]

    @property
    def _spare(self):
        return len(self.serving) - self._fewest

    def _choose(self):
        return self.serving.pop(self._rng.randrange(len(self.serving)))

    async def start(self, count=1, *, probes=False):
        for one in await self._cluster.start(count, *self.services, **self._settings):
            await self._admit(one, probes=probes)

    async def _admit(self, one, *, probes):
        if probes:  # as /readyz does
            await one.node._wiring.settling.wait_full()
        self.serving.append(one)

    async def _stop(self, one):
        node = one.node
        await one.drain()
        self.unsaved += node.hand_off.now.unsaved

    async def remove(self, name):
        [one] = [one for one in self.serving if one.name == name]
        self.serving.remove(one)
        await self._stop(one)

    async def replace(self, nodes):
        """Replace those of ``nodes`` that still serve."""
        for one in nodes:
            if one in self.serving:
                await self.start()
                await self.remove(one.name)

    async def _replace_all(self, *, surge, probes):
        """Act as a Deployment of Kubernetes: it counts the pods that are ready, and waits for none that terminates."""
        old = list(self.serving)
        boot_time = self._rng.choice([0.5, 2, 5])

        def terminate(one):
            self.serving.remove(one)
            nursery.start_soon(self._stop, one)

        async def stop_then_start():
            while old:
                terminate(old.pop(0))
                await trio.sleep(boot_time)
                await self.start(probes=probes)

        async def start_then_stop():
            while old:
                one = old.pop(0)
                await trio.sleep(boot_time)
                await self.start(probes=probes)
                terminate(one)

        unavailable = min(self._spare, self._rng.choice([0, 1, 1]))
        async with trio.open_nursery() as nursery:
            if unavailable:
                nursery.start_soon(stop_then_start)
            for _ in range(max(surge, 1 - unavailable)):
                nursery.start_soon(start_then_stop)

    async def roll(self, *, probes=False):
        await self._replace_all(surge=self._rng.choice([0, math.ceil(len(self.serving) / 4)]), probes=probes)

    async def roll_with_probe(self):
        await self.roll(probes=True)

    async def surge(self):
        await self._replace_all(surge=len(self.serving), probes=self._rng.random() < 0.5)

    async def scale_in(self):
        at_once = self._rng.random() < 0.5
        async with trio.open_nursery() as nursery:
            for _ in range(min(self._spare, self._rng.randint(1, 4))):
                if at_once:
                    nursery.start_soon(self._stop, self._choose())
                else:
                    await self._stop(self._choose())

    async def scale_out(self):
        if count := min(MOST_NODES - len(self.serving), self._rng.randint(1, 3)):
            await self.start(count)

    async def restart(self):
        """Act as systemd or a StatefulSet: a node ends before it starts again under its name."""
        probes = self._rng.random() < 0.5
        if self._spare:
            for one in self.serving[:3]:
                self.serving.remove(one)
                await self._stop(one)
                await one.restart()
                await self._admit(one, probes=probes)

    async def cordon(self):
        if not self._spare:
            return
        one = self._choose()
        await one.node.cordon()
        await trio.sleep(self._rng.choice([0.1, 2, 15]))
        if self._rng.random() < 0.5:
            await self._stop(one)
            await self.start()
        else:
            await one.node.uncordon()
            self.serving.append(one)
