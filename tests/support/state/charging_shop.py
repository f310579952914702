"""A shop whose purchases charge a provider. That is a TCP server, which answers each line with a line."""

import trio
from fastapi import FastAPI

from swimring import Request, Service, asgi

app = Service("shop")
orders = app.own_keys(int, durable=True)
hanging = trio.Event()


@app.on("buy", once=True, cancellable=False)
async def buy(request: Request, provider: int) -> None:
    async with await trio.open_tcp_stream("127.0.0.1", provider) as stream:
        await stream.send_all(request.key_text.encode())
        await stream.receive_some()
    orders.of(request).state += 1


@app.on("count", idempotent=True)
async def count(request: Request) -> int:
    return orders.of(request).state


@app.on("hang", once=True, cancellable=False)
async def hang(request: Request) -> None:
    hanging.set()
    await trio.sleep_forever()


@app.on("wait_hanging", shared=True)
async def wait_hanging(request: Request) -> None:
    await hanging.wait()


web = FastAPI(lifespan=asgi.lifespan(app))
web.include_router(asgi.routes(buy, any_key=True))
