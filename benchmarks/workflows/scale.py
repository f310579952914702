"""The processor time of long runs and of many sleeping ones, at two sizes each. It has to grow in proportion."""

# ruff: noqa: T201 - a program that measures time, and prints
import time
from contextlib import contextmanager

import trio

from swimring import open_node
from swimring.recipes import Step, WorkflowRun, Workflows

flows = Workflows("flows")
wake = flows.signal("wake", None)


async def add(_step: Step, number: int) -> int:
    return number + 1


@flows.workflow("count")
async def count(run: WorkflowRun, steps: int) -> int:
    number = 0
    while number < steps:
        number = await run.step(add, number)
    await run.wait(wake)
    return number


@flows.workflow("nap")
async def nap(run: WorkflowRun) -> None:
    await run.sleep(86_400)


async def wait_suspended(node, run_id):
    async with flows.watch(node, run_id) as statuses:
        async for status in statuses:
            if status.pending in (["sleep"], ["wait wake"]):
                return


async def put_to_sleep(node, numbers):
    for number in numbers:
        await nap.start(node, number)
        await wait_suspended(node, number)


def measure_scale(server, server_time, *, share):
    @contextmanager
    def row(what, units):
        computed, in_server = time.process_time(), server_time()
        yield
        computed, in_server = 1000 * (time.process_time() - computed), 1000 * (server_time() - in_server)
        memory = node.host.memory()[0] / 2**20
        print(f"| {what} | {computed / units:.2f} | {in_server / units:.2f} | {memory:.0f} |", flush=True)

    async def main():
        nonlocal node
        print("| | Python, ms | PostgreSQL, ms | memory, MiB |\n|---|---:|---:|---:|")
        settings = {"listen": "127.0.0.1:0", "join": ["127.0.0.1:1"], "expect": 1}
        async with open_node(flows, storage=server.url(), **settings) as node:
            for steps in int(500 * share), int(5_000 * share):
                with row(f"a step of a run of {steps:,}", steps):
                    await count.start(node, f"long {steps}", steps)
                    await wait_suspended(node, f"long {steps}")
                with row("its replay", steps):
                    await wake.send(node, f"long {steps}", None)
                    assert await count.result(node, f"long {steps}") == steps
            asleep = 0
            for total in int(10_000 * share), int(100_000 * share):
                numbers = iter(range(asleep, total))
                with row(f"a run that falls asleep, up to {total:,}", total - asleep):
                    async with trio.open_nursery() as nursery:
                        for _ in range(100):
                            nursery.start_soon(put_to_sleep, node, numbers)
                asleep = total
                await trio.sleep(12)  # the keys close
                assert node.ownership_statistics().storage.open_keys == 0
                with row(f"a second with {total:,} asleep", 30 * max(share, 0.1)):
                    await trio.sleep(30 * max(share, 0.1))

    node = None
    trio.run(main)
