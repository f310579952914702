"""Prices by symbol, once or as a stream: ``swimring run examples/ticker.py:app``, several times.

`fastapi_gateway.py` calls these nodes. It imports this module without Trio, which only the handlers need.
"""

import itertools
from collections.abc import AsyncIterator
from dataclasses import dataclass

from swimring import Request, Service

app = Service("ticker")


@dataclass(frozen=True)
class Price:
    """Price of a symbol, and the node that answered."""

    symbol: str
    cents: int
    node: str


def price_of(request: Request, step: int) -> Price:
    return Price(request.key_text, 10_000 + 37 * step % 1_000, request.node.name)


@app.on("price", idempotent=True)
async def price(request: Request) -> Price:
    return price_of(request, 0)


@app.on("prices")
async def prices(request: Request, every: float = 1.0) -> AsyncIterator[Price]:
    """Yield a price every `every` seconds until the caller stops reading."""
    import trio  # noqa: PLC0415 - callers of this handler need no Trio

    for step in itertools.count():
        yield price_of(request, step)
        await trio.sleep(every)
