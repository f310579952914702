"""Interface of both shops, so that the same tests run on each."""

from dataclasses import dataclass

from swimring import Service
from swimring.service import Endpoint
from swimring.testing import Beside


@dataclass(frozen=True, kw_only=True)
class Shop:
    """A service that keeps shopping carts.

    Attributes:
        service: the service of the nodes.
        add: puts an item into the cart that is the key, and returns the number of its items.
        items: returns all items of the cart that is the key.
        beside: async function that runs beside each node.
    """

    service: Service
    add: Endpoint[[str], int]
    items: Endpoint[[], list[str]]
    beside: Beside | None = None
