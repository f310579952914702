"""A program that begins to use ``own.send`` in the deploy that updates swimring."""

from swimring import KeyState, Request, Service

app = Service("wallets")
wallets = app.own_keys(int, durable=True, **({"sends": True} if hasattr(KeyState, "send") else {}))


@app.on("credit", once=True)
async def credit(request: Request, cents: int) -> int:
    wallets.of(request).state += cents
    return wallets.of(request).state


@app.on("pay", once=True)
async def pay(request: Request) -> None:
    wallets.of(request).state -= 1
    await wallets.of(request).send(credit, "bank", 1)
