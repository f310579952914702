"""A gateway that passes on the lines of a backend, in each way that puts a generator between the two."""

from collections.abc import AsyncIterator
from contextlib import aclosing

import trio
import trio.testing

from swimring import Reply, Request, Service

app = Service("lines")


@app.on("endless")
async def endless(request: Request) -> AsyncIterator[bytes]:
    while True:
        yield bytes(100_000)


async def from_the_backend(node):
    async with trio.open_nursery() as nursery, node.peer("backend").open(endless) as lines:
        nursery.start_soon(trio.sleep_forever)
        with trio.move_on_after(3600):
            async for line in lines:
                yield line


@app.on("dropped")
async def dropped(request: Request) -> AsyncIterator[bytes]:
    async for line in from_the_backend(request.node):
        yield line


@app.on("closed")
async def closed(request: Request) -> AsyncIterator[bytes]:
    async with aclosing(from_the_backend(request.node)) as lines:
        async for line in lines:
            yield line


@app.on("replied")
async def replied(request: Request) -> Reply[None]:
    return Reply(None, {"lines": from_the_backend(request.node)})


@app.on("first")
async def first(request: Request) -> bytes:
    return await anext(from_the_backend(request.node))


@app.on("tasks")
async def tasks(request: Request) -> list[str]:
    """Return the names of all tasks of this process, without the idle workers and their supervisors."""
    await request.node.wait_ring(app, nodes=2)
    await trio.testing.wait_all_tasks_blocked()  # another worker takes over the reading from this one
    found = [trio.lowlevel.current_root_task()]
    for task in found:
        found.extend(child for nursery in task.child_nurseries for child in nursery.child_tasks)
    idle = [task for task in found if task.name == "swimring idle worker"]
    assert len(idle) < 20
    pooled = {*idle, *(task.parent_nursery.parent_task for task in idle)}
    return [task.name for task in found if task not in pooled]


@app.on("ticks")
async def ticks(request: Request) -> AsyncIterator[float]:
    """Yield the seconds until the deadline of this handler, again and again."""
    while True:
        yield trio.current_effective_deadline() - trio.current_time()
        await trio.sleep(0.05)
