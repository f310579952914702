"""A caller and two serving nodes in one process, with TLS and metrics."""

import trio
import trio.testing

from benchmarks.chaos.fleet import free_addresses
from swimring import Request, Service, open_node
from swimring.net import SystemHost
from swimring.node.watches.loop_watch import LoopWatch
from swimring.observe.metrics import Metrics

from .rounds import TIME_LIMIT
from .states import STATES, count_of, incremented

SYSTEMS = {"memory": {"replicas": 0}, "replicated": {"replicas": 1}, "durable": {"durable": True}}
IDLE = 0.5
RING_AGE = 70
"""Seconds after which a node opens a key without asking its earlier owners."""


def declare(row, name):
    """Return the service of one state, and its handlers by their actions."""
    state = STATES[name]
    app = Service(name)
    idle = {"idle": IDLE} if row.keys == "closed" else {}
    keys = app.own_keys(state.kind, initial=state.first, **SYSTEMS[row.system], **idle)

    async def read(request: Request) -> int:
        return count_of(keys.of(request).state)

    async def show(request: Request) -> state.kind:
        return keys.of(request).state

    async def write(request: Request) -> int:
        own = keys.of(request)
        own.state = changed = incremented(own.state)
        return count_of(changed)

    async def checkpoint(request: Request) -> int:
        count = await write(request)
        await keys.of(request).checkpoint()
        return count

    async def delete(request: Request) -> int:
        count = await checkpoint(request)
        await keys.of(request).delete()
        return count

    return app, {
        "read": app.on("read", idempotent=True)(read),
        "show": app.on("show", idempotent=True)(show),
        "write": app.on("write", once=True)(write),
        "pure": app.on("pure", once=True, pure=True)(write),
        "checkpoint": app.on("checkpoint")(checkpoint),
        "delete": app.on("delete")(delete),
    }


def open_secure_node(*apps, listen="127.0.0.1:0", **settings):
    settings |= {"secret": bytes(range(32)), "encrypt": "require", "instruments": [Metrics()]}
    return open_node(*apps, cluster="keyed-calls", listen=listen, profile="wan", gradual=False, **settings)


async def skip_time(clock, seconds):
    for _ in range(round(seconds / 0.2)):
        clock.jump(0.2)
        await trio.testing.wait_all_tasks_blocked(0.005)


async def measure_nodes(row, plan, clock, url, server):
    async def call_all(action, state, keys_of_tasks):
        async def call_each(keys):
            for key in keys:
                with trio.fail_after(TIME_LIMIT):
                    counts.append(count_of(await caller.call(handlers[action], key)))

        counts = []
        _, handlers = services[state]
        async with trio.open_nursery() as nursery:
            for keys in keys_of_tasks:
                nursery.start_soon(call_each, keys)
        return counts

    async def close_keys():
        await skip_time(clock, 2 * IDLE)
        await trio.testing.wait_all_tasks_blocked(0.05)

    services = {name: declare(row, name) for name in plan.states}
    apps = [app for app, _ in services.values()]
    (seed,) = free_addresses(1)
    storage = {"storage": url} if url else {}
    async with (
        open_secure_node(*apps, name="a", listen=seed, join=[seed], **storage) as first,
        open_secure_node(*apps, name="b", join=[seed], **storage) as second,
        open_secure_node(name="caller", join=[seed]) as caller,
    ):
        for app in apps:
            for node in first, second, caller:
                await node.wait_ring(app, nodes=2)
            await call_all(row.action, app.name, ["abcdef"])  # dials the connections, and generates the converters
        if not plan.has_timers:
            clock.rate = 1e-4  # or a slow meter and a busy machine would add the work of timers
        await skip_time(clock, RING_AGE if row.keys in ("closed", "new") else 1)
        try:
            return await plan.measure(row, call_all, server, before_round=close_keys if row.keys == "closed" else None)
        finally:
            clock.rate = 1


def measure(row, plan, url=None, server=None):
    clock = trio.testing.MockClock(rate=1)
    # A node compares Trio's clock with the machine's in these two places, and would take the difference for a pause.
    SystemHost.boot_time = lambda _host: clock.current_time()
    LoopWatch.start = lambda _watch: None
    return trio.run(measure_nodes, row, plan, clock, url, server, clock=clock)
