"""The load of the tests: put items into carts, and check that they are there in the end."""

from shop import Shop

from swimring import Node


class Buyers:
    """Buyers that fill `carts` carts in turn."""

    def __init__(self, shop: Shop, *, carts: int = 20) -> None:
        self.shop = shop
        self.carts = carts
        self.found: dict[str, list[str]] = {}

    async def buy(self, node: Node, number: int) -> int:
        return await node.call(self.shop.add, self._cart(number), f"item {number}")

    async def is_there(self, node: Node, number: int, _acknowledged: int) -> bool:
        cart = self._cart(number)
        if cart not in self.found:
            self.found[cart] = await node.call(self.shop.items, cart)
        return f"item {number}" in self.found[cart]

    def _cart(self, number: int) -> str:
        return f"cart {number % self.carts}"
