"""The processor time of long runs, and of a node beside many sleeping runs. Neither may grow faster than the job.

Most sleeping runs are copies of one run's rows, made in the database: starting each would take a quarter of an hour.
"""

# ruff: noqa: T201 - a program that prints
import time
from contextlib import contextmanager

import trio

from swimring import open_node
from swimring.recipes import Step, WorkflowRun, Workflows

STARTED = 200
"""Runs that are really started, at each number of sleeping ones."""
IDLE = 20
"""Seconds of the measurement of an idle node: two scans for due rows."""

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


async def put_to_sleep(node, run_ids):
    for run_id in run_ids:
        await nap.start(node, run_id)
        await wait_suspended(node, run_id)


def copy_run(server, run_id, numbers):
    """Add sleeping runs whose ids are ``run_id`` and a number. An entry of an index ends with its key."""
    for table, changes in ("swimring_states", ""), ("swimring_entries", ", entry = entry || suffix"):
        server.execute(f"""
            CREATE TEMPORARY TABLE copies AS SELECT {table}.*, number::text::bytea AS suffix
                FROM {table}, generate_series({numbers.start}, {numbers.stop - 1}) AS number WHERE key = '{run_id}';
            UPDATE copies SET key = key || suffix{changes};
            ALTER TABLE copies DROP suffix;
            INSERT INTO {table} SELECT * FROM copies""")
        server.execute(f"VACUUM ANALYZE {table}")  # or the server does it during a measurement


class Scale:
    def __init__(self, node, server, server_time):
        self._node, self._server, self._server_time = node, server, server_time
        self._indexed_at = trio.current_time() + 65  # a minute after its start, a node reads all rows once

    @contextmanager
    def row(self, what, units):
        computed, in_server = time.process_time(), self._server_time()
        yield
        computed, in_server = 1000 * (time.process_time() - computed), 1000 * (self._server_time() - in_server)
        memory = self._node.host.memory()[0] / 2**20
        print(f"| {what} | {computed / units:.2f} | {in_server / units:.2f} | {memory:.0f} |", flush=True)

    async def run_long(self, steps):
        node, run_id = self._node, f"long {steps}"
        with self.row(f"a step of a run of {steps:,}", steps):
            await count.start(node, run_id, steps)
            await wait_suspended(node, run_id)
        with self.row("its replay", steps):
            await wake.send(node, run_id, None)
            assert await count.result(node, run_id) == steps

    async def run_beside_sleepers(self, numbers):
        node, run_ids = self._node, (f"started {numbers.stop} {number}" for number in range(STARTED))
        await trio.sleep_until(self._indexed_at)
        await put_to_sleep(node, ["copy "])
        await trio.to_thread.run_sync(copy_run, self._server, "copy ", numbers)
        assert (await flows.status(node, f"copy {numbers[-1]}")).pending == ["sleep"]
        with self.row(f"a run that starts and falls asleep beside {numbers.stop:,}", STARTED):
            async with trio.open_nursery() as nursery:
                for _ in range(20):
                    nursery.start_soon(put_to_sleep, node, run_ids)
        await trio.sleep(12)  # the keys close
        assert node.ownership_statistics().storage.open_keys == 0
        with self.row(f"an idle second beside {numbers.stop:,}", IDLE):
            await trio.sleep(IDLE)


def measure_scale(server, server_time, *, share):
    async def main():
        print("| | Python, ms | PostgreSQL, ms | memory, MiB |\n|---|---:|---:|---:|")
        settings = {"listen": "127.0.0.1:0", "join": ["127.0.0.1:1"], "expect": 1}
        async with open_node(flows, storage=server.url(), **settings) as node:
            scale, few, many = Scale(node, server, server_time), int(1_000 * share), int(100_000 * share)
            for steps in int(500 * share), int(5_000 * share):
                await scale.run_long(steps)
            for numbers in range(few), range(few, many):
                await scale.run_beside_sleepers(numbers)

    trio.run(main)
