"""The program that swimring serves."""

from collections.abc import AsyncIterator

from fastapi import Depends, FastAPI
from login import signed_in

from swimring import Request, Service, asgi

echo, counter = services = Service("echo"), Service("counter")
counts = counter.own_keys(int, durable=True)


@echo.on("plain", idempotent=True)
async def plain(request: Request, by: int = 1) -> int:
    return by


@echo.on("litter", idempotent=True)
async def litter(request: Request, by: int = 1) -> int:
    """Leave a cycle with a large buffer, as an exception with its frames does."""
    cycle = [b"x" * 20_000]
    cycle.append(cycle)
    return by


@counter.on("add", once=True, pure=True)
async def add(request: Request, by: int = 1) -> int:
    own = counts.of(request)
    own.state += by
    return own.state


@counter.on("watch", idempotent=True, snapshots=True)
async def watch(request: Request) -> AsyncIterator[int]:
    async for count in counts.of(request).changes():
        yield count or 0


web = FastAPI()
web.include_router(asgi.routes(*services, any_key=True), dependencies=[Depends(signed_in)])
