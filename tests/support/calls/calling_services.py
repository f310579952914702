"""Services that call each other all the time: three for a process each, and thirty for one process."""

from contextlib import asynccontextmanager, suppress

import trio

from swimring import CallError, NodeView, Request, Service, SwimringError

MARKUP = "<img src=x onerror=alert(1)>"


def is_offered(service, node):
    with suppress(SwimringError):  # before the node has joined
        return any(service in one.metadata.services for one in node.members)
    return False


def calling(name, *called, every=0.2, fails=False):
    """Return a service that calls each of ``called`` again and again."""
    service = Service(name, errors=[LookupError])

    @service.on(MARKUP)
    async def serve(request: Request) -> None:
        if fails:
            raise LookupError

    async def keep_calling(node, other):
        # A resource opens before its node has joined, and has no event for that.
        while not is_offered(other, node):  # noqa: ASYNC110
            await trio.sleep(every)
        while True:
            await trio.sleep(every)
            with suppress(CallError, LookupError), trio.move_on_after(2):
                await node.request({"ns": other, "cmd": MARKUP})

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
thirty = [calling(name, *CALLS.get(name, "").split(), every=1, fails=name == "fraud") for name in _NAMES]
