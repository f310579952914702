"""Two teams and their access file: inventory keeps the stock, and orders calls it."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, replace

import pytest

from swimring import Reminder, Request, Service, issue_certificate
from swimring.access import read_access_file
from swimring.testing import allow

ACCESS = """
operators = ["ops"]

[identities]
inventory = "spiffe://shop.test/ns/stock/sa/inventory"
orders = "spiffe://shop.test/ns/sales/sa/orders"
batch = "spiffe://shop.test/batch"
ops = "spiffe://shop.test/ops"

[services.inventory]
run_by = "inventory"
allow.orders = ["put", "get", "who", "many"]

[services.shelves]
run_by = "inventory"
allow.orders = ["*", "swimring.find"]
allow."*" = ["city"]

[services.orders]
run_by = "orders"
allow."*" = ["*"]
"""
SECRET = "5e" * 32


@dataclass
class Shelf:
    city: str = ""


inventory, shelves, orders = Service("inventory"), Service("shelves"), Service("orders")
stock, carts = inventory.own_keys(int, replicas=1), orders.own_keys(int, replicas=1)
places = shelves.own_keys(Shelf, durable=True, find_by=["city"])


@inventory.on("put", idempotent=True)
async def put(request: Request, value: int) -> int:
    stock.of(request).state = value
    await stock.of(request).checkpoint()
    return value


@inventory.on("get", idempotent=True)
async def get(request: Request) -> int:
    return stock.of(request).state


@inventory.on("who")
async def who(request: Request) -> str:
    return request.caller


@inventory.on("many")
async def many(request: Request, endless: bool = False) -> AsyncIterator[str]:
    yield request.caller
    if endless:
        async for value in stock.of(request).changes():
            yield str(value)


@inventory.on("later")
async def later(request: Request) -> None:
    await stock.of(request).remind("count", after=1)


@stock.on_reminder("count", once=False)
async def count(request: Request, reminder: Reminder) -> None:
    stock.of(request).state = len(request.caller)


@shelves.on("move", once=True)
async def move(request: Request, city: str) -> None:
    places.of(request).state.city = city


@shelves.on("city", idempotent=True)
async def city(request: Request) -> str:
    return places.of(request).state.city


@orders.on("place", idempotent=True)
async def place(request: Request, value: int) -> int:
    carts.of(request).state = await request.node.call(put, request.key, value)
    await carts.of(request).checkpoint()
    return value


@orders.on("ask")
async def ask(request: Request) -> list[str]:
    return [request.caller, await request.node.call(who, request.key)]


class Teams:
    """The certificates of all identities of `ACCESS`, and the one file that they share."""

    def __init__(self, folder):
        self.folder, self.file = folder, folder / "access.toml"
        self.write(ACCESS)
        names = read_access_file(self.file).ids
        self._tls = {name: issue_certificate(name, access=self.file, folder=folder) for name in names}

    def __getitem__(self, name):
        return self._tls[name]

    def unchecked(self, name):
        """The settings of a process without the file. It sends everything, so that only the receiver decides."""
        return replace(self._tls[name], access=None)

    @allow("the nodes read the file again")
    def write(self, text):
        self.text = text
        self.file.write_text(text)

    @allow("the nodes read their certificates from files")
    def issue(self, name, spiffe_id, **options):
        """Issue a certificate of the same authority with any id, for a process without the file."""
        (other := self.folder / "other.toml").write_text(f'identities.{name} = "{spiffe_id}"')
        return replace(issue_certificate(name, access=other, folder=self.folder, **options), access=None)

    @allow("the nodes read their certificates from files")
    def renew(self, name):
        """Issue a certificate with the first id that the file has for ``name``."""
        return issue_certificate(name, access=self.file, folder=self.folder)

    @allow("the nodes read the file")
    def with_file(self, tls, text):
        """The settings of a process with a file of its own, which `write` does not change."""
        (file := self.folder / f"own-{len(list(self.folder.iterdir()))}.toml").write_text(text)
        return replace(tls, access=file)


@pytest.fixture
def teams(tmp_path):
    return Teams(tmp_path)


def logged(caplog, event="access.refused"):
    return [one.getMessage() for one in caplog.records if getattr(one, "event", "") == event]
