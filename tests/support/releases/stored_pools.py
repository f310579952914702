"""Workflows with several tasks, whose journals are in tests/compatibility/samples/journals.

As a program it begins so many runs of each kind, and prints their export when they wait for their signal. Run it with
the Python of the release that is to write the journals: ``python stored_pools.py 6 > 0.8.jsonl``.
"""

import sys
import tempfile

import trio

from swimring import open_node
from swimring.recipes import Step, WorkflowRun, Workflows

flows = Workflows("flows")
go = flows.signal("go", None)
sent = []
"""The run and the item of each try of a step."""


async def send(step: Step, item: str, token: str) -> None:
    sent.append((step.run_id, item))


async def work(run, items):
    while items:
        item = items.pop()
        await run.step(send, item, str(await run.uuid()))


async def steps(run):
    """Any order of tasks fits its journal."""
    async with trio.open_nursery() as nursery:
        for item in "abc":
            nursery.start_soon(run.step, send, item, "")


async def nested(run):
    """Any order fits, but the first task in the tree is the last to start, and the last to ask for its UUID."""

    async def nest(item, yields):
        for _ in range(yields):
            await trio.lowlevel.checkpoint()
        async with trio.open_nursery() as inner:
            inner.start_soon(work, run, [item])

    async with trio.open_nursery() as nursery:
        for item, yields in ("a", 3), ("b", 2), ("c", 1):
            nursery.start_soon(nest, item, yields)


async def pool(run, names="abc"):
    items = list(names)
    async with trio.open_nursery() as nursery:
        for _ in names:
            nursery.start_soon(work, run, items)


async def pools(run):
    for names in "ab", "cd", "ef":
        await pool(run, names)


async def woken(run):
    """The workers are woken neither in the order of their start nor in its reverse."""

    async def wait_and_work(event):
        await event.wait()
        await work(run, items)

    items = list("abc")
    events = [trio.Event() for _ in items]
    async with trio.open_nursery() as nursery:
        for event in events:
            nursery.start_soon(wait_and_work, event)
        await run.sleep(0)
        for number in 1, 2, 0:
            events[number].set()


KINDS = {one.__name__: one for one in (steps, nested, pool, pools, woken)}


@flows.workflow("mails")
async def mails(run: WorkflowRun, kind: str) -> None:
    await KINDS[kind](run)
    await run.wait(go)
    await run.step(send, "last", "")


async def begin_runs(caller, count):
    """Start ``count`` runs of each kind; return their ids when all wait for their signal."""
    kinds = {f"{kind} {number}": kind for kind in KINDS for number in range(count)}
    for run_id, kind in kinds.items():
        await mails.start(caller, run_id, kind)
        async with flows.watch(caller, run_id) as statuses:
            async for status in statuses:
                assert status.status == "running", status
                if status.pending == ["wait go"]:
                    break
    return list(kinds)


async def print_journals(count):
    with tempfile.TemporaryDirectory() as folder:
        async with open_node(flows, storage=f"{folder}/flows.sqlite", name="n1") as node:
            await begin_runs(node, count)
            await trio.run_process([sys.executable, "-m", "swimring", "state", "export", "flows"], cwd=folder)


if __name__ == "__main__":
    trio.run(print_journals, int(sys.argv[1]))
