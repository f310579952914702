"""A program that stores an enum, a NamedTuple and a dict. As a script, it starts a node of any release."""

import enum
import sys
from contextlib import asynccontextmanager
from dataclasses import make_dataclass
from typing import NamedTuple

import trio

from swimring import open_node
from swimring.recipes import KeyValue


class Point(NamedTuple):
    x: int
    y: int


@asynccontextmanager
async def serve(storage, seed="127.0.0.1:1", *, statuses=("OPEN", "PAID"), texts=("fax",), tags=dict[str, int] | None):
    status = enum.Enum("Status", statuses)
    order = make_dataclass(
        "Order", [("state", status), ("at", Point), ("tags", tags, None), *((name, str, "") for name in texts)]
    )
    orders = KeyValue("orders", order, durable=True)
    async with open_node(orders, storage=storage, cluster="orders", listen="127.0.0.1:0", join=[seed]) as node:
        if await orders.get(node, "first") is None:
            await orders.put(node, "first", order(status.PAID, Point(1, 2)))
        assert await orders.get(node, "first") == order(status.PAID, Point(1, 2))
        yield node


async def main():
    async with serve(*sys.argv[1:]):
        pass


if __name__ == "__main__":
    trio.run(main)
