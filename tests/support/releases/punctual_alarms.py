"""Reminders of closed durable keys in simulated rolls and crashes. With a seed, it prints how late each one has run."""

import json
import random
import sys

import trio

from swimring import Reminder, Request, Service
from swimring.testing import open_sim_cluster, run_simulation

KEYS = 160


def make_alarms(*, takes=0.0, **options):
    """Return a service, its handler that sets a reminder, and by key the delay of the first attempt."""
    app = Service("alarms")
    alarms = app.own_keys(int, durable=True, idle=1, **options)
    delays = {}

    @app.on("plan", once=True)
    async def plan(request: Request, after: float) -> None:
        await alarms.of(request).remind("ring", after=after)

    @alarms.on_reminder("ring")
    async def ring(request: Request, reminder: Reminder) -> None:
        delays.setdefault(request.key, reminder.late)
        await trio.sleep(takes)

    return app, plan, delays


async def scenario(seed):
    app, plan, delays = make_alarms()
    rng = random.Random(seed)

    async def plan_at(time, key, after):
        await trio.sleep_until(time)
        await caller.node.call(plan, key, after)

    async def restart_at(time, node, is_crash, away):
        await trio.sleep_until(time)
        if is_crash:
            node.crash()
        else:
            await node.drain()
        await trio.sleep(away)
        await node.restart()

    async with open_sim_cluster(rules=(), skip_time=False) as cluster:
        [caller] = await cluster.start(1)
        nodes = await cluster.start(7, app)
        async with trio.open_nursery() as nursery:
            for number in range(KEYS):
                nursery.start_soon(plan_at, 5 + number / 4, f"k{number}", rng.uniform(0.5, 8))
            for number, node in enumerate(rng.sample(nodes, len(nodes))):
                time = 8 + 5 * number + rng.uniform(0, 5)
                nursery.start_soon(restart_at, time, node, number % 2, rng.choice([0, 0.3, 3]))
        await trio.sleep(45)
    return delays


if __name__ == "__main__":
    json.dump(run_simulation(scenario, int(sys.argv[1]), seed=int(sys.argv[1])), sys.stdout)
