"""Shopping carts that lose no acknowledged item.

Before `add` returns, the item is on the owner of its cart and on one more node. Whenever nodes come or go, each node
sends its carts to their owner and to the next node, which *merge* them with their own; no copy replaces another.
Reading a cart merges the copies of all nodes. So a stale view of the owner does no harm.

Guaranteed: an item whose `add` has returned stays in its cart, unless two nodes crash within the seconds in which
copies are sent on. During a partition both sides sell, and afterwards a cart has the items of both. Not supported:
removing items (a merge would restore them without a mark for each removed item), an exact count from `add` during a
partition, a complete read while neither node with a copy answers, and deleting old copies.
"""

from collections import defaultdict
from collections.abc import Iterator
from weakref import WeakKeyDictionary

import trio
from shop import Shop

from swimring import Node, Request, Service
from swimring.errors import CallError
from swimring.service import NodeView

app = Service("carts")
_shelves: WeakKeyDictionary[NodeView, dict[str, set[str]]] = WeakKeyDictionary()


@app.on("add", idempotent=True)
async def add(request: Request, item: str) -> int:
    """Put `item` into the cart that is the key."""
    name = request.key_text
    cart = _shelf_of(request.node)[name]
    cart.add(item)
    for member in request.node.replicas(name, len(request.node.members)):
        if await _give(request.node, member.name, {name: [item]}):
            return len(cart)
    raise RuntimeError(f"no other node took a copy of {item}")


@app.on("items", idempotent=True)
async def items(request: Request) -> list[str]:
    """Return the items of the cart that is the key, merged from all nodes that answer within a second."""
    name = request.key_text
    found = set(_shelf_of(request.node)[name])
    with trio.move_on_after(1):
        async with request.node.query("show", {"cart": name}) as answers:
            async for answer in answers:
                found.update(answer.value or ())
    return sorted(found)


@app.on("take", idempotent=True)
async def take(request: Request, carts: dict[str, list[str]]) -> None:
    """Merge carts of another node into those of this node."""
    shelf = _shelf_of(request.node)
    for name, some in carts.items():
        shelf[name].update(some)


@app.on("show", idempotent=True)
async def show(request: Request, cart: str) -> list[str]:
    """Return the items of a cart that this node has."""
    return sorted(_shelf_of(request.node).get(cart, ()))


async def keep_copies(node: Node) -> None:
    """Run beside each node: send its carts to their owners whenever nodes come or go."""
    async with node.events() as events:
        async for _ in events:
            with trio.move_on_after(1):  # changes come in bursts, and the ring follows half a second later
                async for _ in events:
                    pass
            while not await _hand_out(node):  # noqa: ASYNC110 - no event reports that a node answers again
                await trio.sleep(1)


async def _hand_out(node: Node) -> bool:
    parcels: defaultdict[str, dict[str, list[str]]] = defaultdict(dict)
    for name, some in sorted(_shelf_of(node).items()):
        for keeper in _keepers(node, name):
            parcels[keeper][name] = sorted(some)
    return all([await _give(node, keeper, carts) for keeper, carts in parcels.items()])


def _keepers(node: Node, name: str) -> Iterator[str]:
    """Yield the names of the nodes that should have a cart: its owner and the next one on the ring."""
    for member in (node.lookup(name), *node.replicas(name, 1)):
        if member.name != node.name:
            yield member.name


async def _give(node: NodeView, keeper: str, carts: dict[str, list[str]]) -> bool:
    """Send `carts` to `keeper`. Return whether it confirmed them."""
    with trio.move_on_after(1):
        try:
            await node.peer(keeper).call(take, None, carts)
        except CallError:
            return False
        return True
    return False


def _shelf_of(node: NodeView) -> dict[str, set[str]]:
    """Return the carts of one node. The nodes of a simulation share this module, so each has its own."""
    return _shelves.setdefault(node, defaultdict(set))


shop = Shop(service=app, add=add, items=items, beside=keep_copies)
