"""Prints a digest of all traffic for a few seeds, which has to be the same on all systems.

The runs have a crash, a thread, and an error whose record names a file in a folder.
"""

# ruff: noqa: T201 - a program that prints
import logging
from contextlib import suppress

import trio

from swimring import HandlerFailed, Request, Service
from swimring.testing import open_sim_cluster, run_simulation

app = Service("shares")
totals = app.own_keys(int, durable=True)


@app.on("share", once=True, cancellable=True)
async def share(request: Request, parts: int) -> None:
    await trio.to_thread.run_sync(int)
    totals.of(request).state += 12 // parts


async def scenario(seed):
    async with open_sim_cluster(seed=seed) as cluster:
        caller, victim, _ = await cluster.start(3, app)
        await cluster.settled()
        for number in range(20):
            if number == 10:
                victim.crash()
            with suppress(HandlerFailed):
                await caller.node.call(share, f"k{number}", number % 2)
        return cluster.network.trace.digest


if __name__ == "__main__":
    logging.disable()
    for seed in range(3):
        print(run_simulation(scenario, seed, seed=seed))
