"""Shopping carts with a bug: a new owner fetches a cart only once.

It looks safe. Each item is on two nodes before `add` returns, so a crash loses nothing. An owner without the cart asks
all other nodes before it answers, so a new node starts with the existing items.

But fetching once is not enough. The old owner still accepts items until it learns of the new one, which has fetched the
cart by then. A node that joins between the owner and its copy gets new items only; when the owner dies, it has a cart
and does not ask. After a partition both sides have a cart, and neither asks. Each case loses acknowledged items.
`carts.py` is the repair.
"""

from weakref import WeakKeyDictionary

import trio
from shop import Shop

from swimring import Request, Service
from swimring.errors import CallError
from swimring.service import NodeView

app = Service("carts")
_shelves: WeakKeyDictionary[NodeView, dict[str, set[str]]] = WeakKeyDictionary()


@app.on("add", idempotent=True)
async def add(request: Request, item: str) -> int:
    """Put `item` into the cart that is the key."""
    name = request.key_text
    cart = await _fetched(request.node, name)
    cart.add(item)
    await _copy(request.node, name, item)
    return len(cart)


@app.on("items", idempotent=True)
async def items(request: Request) -> list[str]:
    """Return the items of the cart that is the key."""
    return sorted(await _fetched(request.node, request.key_text))


@app.on("take", idempotent=True)
async def take(request: Request, carts: dict[str, list[str]]) -> None:
    """Store copies of carts."""
    shelf = _shelf_of(request.node)
    for name, some in carts.items():
        shelf.setdefault(name, set()).update(some)


@app.on("show", idempotent=True)
async def show(request: Request, cart: str) -> list[str]:
    """Return the items of a cart that this node has."""
    return sorted(_shelf_of(request.node).get(cart, ()))


async def _fetched(node: NodeView, name: str) -> set[str]:
    shelf = _shelf_of(node)
    if name not in shelf:
        found: set[str] = set()
        with trio.move_on_after(1):
            async with node.query("show", {"cart": name}) as answers:
                async for answer in answers:
                    found.update(answer.value or ())
        shelf.setdefault(name, set()).update(found)
    return shelf[name]


async def _copy(node: NodeView, name: str, item: str) -> None:
    """Store `item` on the next node of the ring that answers."""
    for member in node.replicas(name, len(node.members)):
        with trio.move_on_after(1):
            try:
                await node.peer(member.name).call(take, None, {name: [item]})
            except CallError:
                continue
            return
    raise RuntimeError(f"no other node took a copy of {item}")


def _shelf_of(node: NodeView) -> dict[str, set[str]]:
    """Return the carts of one node. The nodes of a simulation share this module, so each has its own."""
    return _shelves.setdefault(node, {})


shop = Shop(service=app, add=add, items=items)
