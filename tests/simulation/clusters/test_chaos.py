"""Nodes are killed, lost, stopped, restarted and cut off by the dice while all of them call each other."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import trio

from swimring.errors import CallError, NodeClosed
from swimring.service import Request, Service
from swimring.testing import SimCluster, SimNode, dice, open_sim_cluster, run_simulation

if TYPE_CHECKING:
    import random

KEYS = [f"key {number}" for number in range(40)]
PATIENCE = 30
"""Seconds that a caller waits: longer than it takes to find out that a machine is lost."""
ENDS = ("crash", "freeze", "drain")
NETWORK = (("partition", 0, 10), ("loss", 3, 3), ("latency", 3, 3))


class Chaos:
    """A service, and callers that check every answer."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.executions: Counter[str] = Counter()
        self.answers = 0
        self.service = Service("chaos")
        self._tokens = 0
        self.once = self.service.on("once")(self._once)
        self.echo = self.service.on("echo", idempotent=True)(self._echo)

    async def _once(self, request: Request, token: str, duration: float) -> str:
        self.executions[token] += 1
        await trio.sleep(duration)
        return token

    async def _echo(self, request: Request, token: str, duration: float) -> str:
        await trio.sleep(duration)
        return f"{request.key!r} {token}"

    async def call_for_ever(self, caller: SimNode) -> None:
        while True:
            await trio.sleep(self.rng.random() / 4)
            if caller.running:
                self._tokens += 1
                call = self._call_once if self.rng.random() < 0.5 else self._call_echo
                with suppress(NodeClosed), trio.move_on_after(PATIENCE):
                    await call(caller, self.rng.choice(KEYS), f"token {self._tokens}")

    async def _call_once(self, caller: SimNode, key: str, token: str) -> None:
        allowed = {1}
        try:
            assert await caller.node.call(self.once, key, token, self._duration()) == token
            self.answers += 1
        except CallError as error:
            allowed = {0, 1} if error.maybe_executed else {0}
        assert self.executions[token] in allowed

    async def _call_echo(self, caller: SimNode, key: str, token: str) -> None:
        with suppress(CallError):
            assert await caller.node.call(self.echo, key, token, self._duration()) == f"{key!r} {token}"
            self.answers += 1

    def _duration(self) -> float:
        return self.rng.random() * self.rng.choice([0, 0.01, 1])


async def chaos(cluster: SimCluster, seconds: float) -> str:
    run = Chaos(dice("chaos", cluster.seed))
    nodes = await cluster.start(4, run.service, profile="local")
    await cluster.settled()
    async with trio.open_nursery() as callers:
        for node in 2 * nodes:
            callers.start_soon(run.call_for_ever, node)
        async with trio.open_nursery() as faults:
            for kinds, at_most in ((ENDS, 2), (NETWORK, 3)):
                faults.start_soon(partial(cluster.random_faults, seconds, kinds=kinds, at_most=at_most))
        await trio.sleep(2)
        callers.cancel_scope.cancel()
    await cluster.settled()
    assert run.answers > 20
    assert max(run.executions.values()) == 1
    for key in KEYS:
        with trio.fail_after(60):  # a segment lost 8 times holds its connection up for 51 s
            assert await nodes[0].node.call(run.echo, key, "in the end", 0.0) == f"{key!r} in the end"
    return cluster.network.trace.digest


async def test_every_answer_is_right_and_the_cluster_comes_together_again(cluster: SimCluster, seed: int) -> None:
    await chaos(cluster, 20)


def test_chaos_repeats_with_its_seed() -> None:
    async def main() -> str:
        async with open_sim_cluster() as cluster:
            return await chaos(cluster, 8)

    assert run_simulation(main, seed=1) == run_simulation(main, seed=1)
