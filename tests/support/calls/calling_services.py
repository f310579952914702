"""Services that call each other all the time: three for a process each, and thirty for one process."""

from contextlib import asynccontextmanager, suppress

import trio

from swimring import CallError, NodeClosed, NodeView, Request, Service, SwimringError

MARKUP = "<img src=x onerror=alert(1)>"


def is_offered(service, node):
    with suppress(SwimringError):  # before the node has joined
        return any(service in one.metadata.services for one in node.members)
    return False


class SoldOut(Exception):
    pass


def calling(name, *called, every=0.2, raises=None, returns=1):
    """Return a service that calls each of ``called`` again and again, and expects a number."""
    service = Service(name, errors=[SoldOut])

    @service.on(MARKUP)
    async def serve(request: Request) -> int | str:
        if raises:
            raise raises
        return returns

    async def keep_calling(node, other):
        @Service(other, contract=True).on(MARKUP)
        async def expected(request: Request) -> int: ...

        # A resource opens before its node has joined, and has no event for that.
        while not is_offered(other, node):  # noqa: ASYNC110
            await trio.sleep(every)
        while True:
            await trio.sleep(every)
            with suppress(CallError, KeyError, NodeClosed), trio.move_on_after(2):  # it sees members before it serves
                await node.call(expected)

    @service.resource
    @asynccontextmanager
    async def callers(node: NodeView):
        async with trio.open_nursery() as nursery:
            for other in called:
                nursery.start_soon(keep_calling, node, other)
            yield
            nursery.cancel_scope.cancel()

    return service


orders, inventory, search = calling("orders", "inventory", "search"), calling("inventory", "search"), calling("search")

# Other versions of the search.
sold_out = calling("search", raises=SoldOut)
unreadable = calling("search", returns="3 EUR")
faulty = calling("search", raises=ZeroDivisionError)
unclear = calling("search", raises=KeyError)

CALLS = {
    "storefront": "cart catalog search accounts recommendations checkout",
    "mobile-gateway": "cart catalog accounts orders",
    "back-office": "orders inventory reports support",
    "checkout": "cart orders payments tax",
    "orders": "inventory payments shipping notifications",
    "cart": "pricing catalog",
    "catalog": "pricing media inventory",
    "search": "catalog",
    "recommendations": "catalog customer-segmentation-and-scoring",
    "accounts": "sessions notifications",
    "support": "orders accounts",
    "payments": "fraud ledger",
    "shipping": "labels notifications orders",
    "notifications": "mail sms",
    "pricing": "promotions tax",
    "reports": "ledger",
    "inventory": "warehouse suppliers",
}
_NAMES = sorted({*CALLS, *" ".join(CALLS.values()).split(), "archive"})
thirty = [calling(name, *CALLS.get(name, "").split(), every=1, raises=name == "fraud" and OSError) for name in _NAMES]
