"""Keys whose consumer counts their records. The previous release runs it too, without `pause` and `resume`."""

from swimring import DueRecord, Request, Service

app = Service("wallets")
keys = app.own_keys(int, durable=True)
jobs = keys.records("jobs", int)


@app.on("edit", once=True)
async def edit(request: Request, steps: str) -> None:
    for step in steps.split():
        if step == "append":
            jobs.of(request).append(0)
        elif step.isdigit():
            await keys.of(request).remind("jobs", after=int(step))
        else:
            getattr(jobs.of(request), step)()


@jobs.consume()
async def count(request: Request, record: DueRecord[int]) -> None:
    async with record.finish():
        keys.of(request).state += 1


@app.on("wait_done")
async def wait_done(request: Request, least: int) -> int:
    own = keys.of(request)
    async for _ in own.changes():
        if own.view >= least:
            break
    return own.view
