"""Counters, and runs that sleep, whose keys and ids a test lists."""

from swimring import DueRecord, Request, Service
from swimring.recipes import WorkflowRun, Workflows

app, flows = Service("counts"), Workflows("flows")
counts = app.own_keys(int, durable=True)
services = [app, flows]


@counts.records("notes", str).consume()
async def read_note(request: Request, record: DueRecord[str]) -> None:
    pass


@app.on("count", once=True)
async def count(request: Request) -> int:
    counts.of(request).state += 1
    return counts.of(request).state


@flows.workflow("sleeper")
async def sleeper(run: WorkflowRun) -> None:
    await run.sleep(3600)


@app.on("nap")
async def nap(request: Request) -> None:
    await sleeper.start(request.node, request.key)
