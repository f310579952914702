"""Durable keys on real processes: all nodes are killed, the database crashes, the nodes are cut in two.

Each scenario checks every call: no acknowledged increment is missing or doubled, and no answer is stale.
"""

import math
import secrets
import statistics
import sys
import tempfile
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from pathlib import Path

import trio

from swimring.client import connect
from swimring.identity import Fence
from swimring.storage import Existing, Save, open_storage
from swimring.testing import CounterModel, NotDecided, NotLinearizable, Operation, RecordedCall, check_linearizable
from tests.support.databases.postgres_server import NO_SERVER, find_programs, run_postgres
from tests.support.system.network_namespaces import open_wires, why_not

from .durable_service import put, size
from .fleet import Broken, environment, free_addresses, open_fleet
from .load_client import open_asker_of
from .scenarios import Found

STATE_BYTES = 1_024
FLAT = 1.1
"""The most by which the memory of a node may grow while it reads the second half of the keys."""


@contextmanager
def open_database(kind):
    """Yield the setting of a new storage, and its server if it has one."""
    if kind == "sqlite":
        with tempfile.TemporaryDirectory() as folder:
            yield str(Path(folder, "states.sqlite")), None
    elif find_programs() is None:
        raise Broken(NO_SERVER)
    else:
        with run_postgres() as server:
            yield server.url(), server


@asynccontextmanager
async def open_nodes(storage, addresses, *, target="app", places=None, env=None):
    """Run a node at each address, in the namespaces ``places`` if there are any."""
    options = ("--storage", storage, "--insecure")
    cluster = f"chaos-{secrets.token_hex(4)}"
    async with open_fleet(cluster, f"benchmarks.chaos.durable_service:{target}", options=options, env=env) as fleet:
        if places is None:
            fleet.plan(addresses)
        for address, place in zip(addresses, places or (), strict=False):
            fleet.plan([address], prefix=place)
        await start_all(fleet)
        yield fleet


async def start_all(fleet):
    for member in fleet.members.values():
        await member.start()
    for member in fleet.members.values():
        if await member.process.wait_serving() is None:
            await member.leave()  # raises with its output


async def kill_all(fleet):
    for member in fleet.members.values():
        member.process.kill()
    for member in fleet.members.values():
        await member.process.wait_ended()


def open_load(fleet, addresses, place=()):
    command = [*place, sys.executable, "-m", "benchmarks.chaos.durable_load", fleet.cluster, *addresses]
    return open_asker_of(command, environment())


async def power_cut(plan):
    """Kill all nodes at once, in each round."""

    async def cut(fleet, _server):
        await kill_all(fleet)
        await start_all(fleet)

    return await _run_with_fault("power-cut", plan, cut)


async def database_crash(plan):
    """End PostgreSQL without a checkpoint, in each round."""

    async def crash(_fleet, server):
        await trio.to_thread.run_sync(server.crash)
        await trio.sleep(plan.pause)
        await trio.to_thread.run_sync(server.start)

    return await _run_with_fault("database-crash", replace(plan, storage="postgresql"), crash)


async def _run_with_fault(name, plan, fault):
    answers = 200 if plan.quick else 2_000
    with open_database(plan.storage) as (storage, server):
        async with open_nodes(storage, free_addresses(3)) as fleet, open_load(fleet, fleet.addresses) as load:
            await load.do("settled", nodes=3)
            await load.do("begin", keys=plan.keys, seed=plan.seed)
            for _ in range(plan.rounds):
                await load.do("answered", count=answers)
                await fault(fleet, server)
            await load.do("answered", count=answers)
            return _judge(name, plan, fleet, await load.do("end"), await load.do("values", keys=plan.keys))


async def durable_partition(plan):
    """Cut two nodes and a client from two other nodes and a client. All reach the database, and use the same keys."""
    if (reason := why_not()) is not None:
        return Found(name="durable-partition", figures={"skipped": reason})
    sides = ("left", "left", "right", "right", "left", "right")
    with open_database(plan.storage) as (storage, _), open_wires(sides) as wires:
        addresses, places = [f"{wires.host(n)}:7979" for n in range(4)], [wires.place(n) for n in range(6)]
        async with open_nodes(storage, addresses, places=places) as fleet, AsyncExitStack() as stack:
            left = await stack.enter_async_context(open_load(fleet, addresses[:2], places[4]))
            right = await stack.enter_async_context(open_load(fleet, addresses[2:], places[5]))

            async def serve(nodes):
                for load in (left, right):
                    await load.do("settled", nodes=nodes)
                for load in (left, right):
                    await load.do("answered", count=200 if plan.quick else 2_000)

            for number, load in enumerate((left, right)):
                await load.do("settled", nodes=4)
                await load.do("begin", keys=plan.keys, seed=plan.seed + number)
            await serve(4)
            wires.cut()
            await serve(2)
            wires.mend()
            await serve(4)
            calls = [*await left.do("end"), *await right.do("end")]
            return _judge("durable-partition", plan, fleet, calls, await left.do("values", keys=plan.keys))


def _judge(name, plan, fleet, calls, finals):
    figures = {
        "storage": plan.storage,
        "calls": len(calls),
        "increments": sum(call["adds"] and "value" in call for call in calls),
        "failed": dict(Counter(call["error"] for call in calls if "error" in call)),
    }
    broken = find_violations(calls, finals)
    broken += [f"{node} printed {count} tracebacks" for node, count in fleet.complaints().items()]
    return Found(name=name, figures=figures, broken=broken)


def find_violations(calls, finals):
    """Return why the calls, and the values that were read after them, are not the history of counters."""
    history = [
        RecordedCall(
            operation=Operation("add", call["key"], (1,)) if call["adds"] else Operation("read", call["key"]),
            began=call["began"], ended=call.get("ended", math.inf), result=call.get("value"), time=call["began"],
        )
        for call in calls
        if call.get("maybe_executed", True)
    ]  # fmt: skip
    end = max(call.get("ended", call["began"]) for call in calls) + 1
    history += [
        RecordedCall(operation=Operation("read", key), began=end, ended=end, result=value, time=end)
        for key, value in finals.items()
    ]
    try:
        check_linearizable(history, CounterModel)
    except (NotLinearizable, NotDecided) as error:
        return [str(error)]
    return []


async def many_keys(plan):
    """Let one node with the default memory for states start on many keys of 1 KB, and read each of them."""
    with open_database(plan.storage) as (storage, _):
        async with open_nodes(storage, free_addresses(1), target="texts") as fleet:
            empty = await _time_starts(fleet)
            async with connect(*fleet.addresses) as mesh:
                await mesh.call(put, "k0", secrets.token_hex(STATE_BYTES // 2))
            await _copy_first_row(storage, fleet.cluster, plan.keys)
            full = await _time_starts(fleet)
            memory, missing = await _read_all(fleet, plan.keys)
    figures = {"storage": plan.storage, "start_without_keys": empty, "start_with_keys": full, "mib_by_tenth": memory}
    broken = [f"{missing} keys had no state"] * bool(missing)
    if not plan.quick and memory[-1] > FLAT * max(memory[:6]):
        broken.append(f"the memory of the node has grown to {memory[-1]} MiB")
    return Found(name="many-keys", figures=figures, broken=broken)


async def _time_starts(fleet):
    """Return the median of the processor seconds that a new process takes until it serves."""
    (member,), seconds = fleet.members.values(), []
    for _ in range(3):
        await kill_all(fleet)
        await start_all(fleet)
        seconds.append(int(Path(f"/proc/{member.process.pid}/schedstat").read_text().split()[0]) / 1e9)  # noqa: ASYNC240
    return statistics.median(seconds)


async def _copy_first_row(where, cluster, count):
    async with open_storage(where, cluster=cluster) as storage:
        (row,) = (await storage.scan("texts", Existing(), contents=True)).rows
        fields = {"fence": Fence(row.fence.number, "filler"), "sequence": row.sequence, "content": row.content}
        for first in range(1, count, 1_000):
            numbers = range(first, min(first + 1_000, count))
            await storage.save([Save(key=("texts", b"k%d" % n), may_insert=True, **fields) for n in numbers])


async def _read_all(fleet, count):
    """Return the memory of the node in MiB, at first and after each tenth of the keys, and the number of wrong keys."""
    (member,), missing = fleet.members.values(), 0

    def measure():
        status = Path(f"/proc/{member.process.pid}/status").read_text()
        return int(status.partition("VmRSS:")[2].split()[0]) // 1024

    async def read_some(numbers):
        nonlocal missing
        for number in numbers:
            found = await mesh.call(size, f"k{number}")
            missing += found != STATE_BYTES

    memory = [measure()]
    async with connect(*fleet.addresses) as mesh:
        for tenth in range(10):
            numbers = iter(range(tenth * count // 10, (tenth + 1) * count // 10))
            async with trio.open_nursery() as nursery:
                for _ in range(200):
                    nursery.start_soon(read_some, numbers)
            memory.append(measure())
    return memory, missing
