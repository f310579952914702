"""A program whose tenants each bill one cent, by the very same call."""

from swimring import Reminder, Request, Service

app = Service("tenants")
cents_of = app.own_keys(int, durable=True)


@app.on("add", once=True)
async def add(request: Request, cents: int) -> int:
    cents_of.of(request).state += cents
    return cents_of.of(request).state


@app.on("open", once=True)
async def open_tenant(request: Request) -> None:
    await cents_of.of(request).remind("bill", after=3600)


@app.on("wait_billed", idempotent=True)
async def wait_billed(request: Request) -> None:
    async for cents in cents_of.of(request).changes():
        if cents:
            return


@cents_of.on_reminder("bill", once=False)
async def bill(request: Request, reminder: Reminder) -> None:
    await request.node.call(add, "income", 1)
    cents_of.of(request).state += 1
