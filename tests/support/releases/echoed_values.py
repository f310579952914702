"""Nodes that echo values, and a client that reaches them directly and through gateways. Both releases run it."""

import sys
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID

import trio
from pydantic import AfterValidator, RootModel

from swimring import Channel, Request, Service, open_node
from swimring.client import connect

OWNERS = ("old", "new")
VALUES = [
    None, "text", {"price": Decimal("19.90"), "id": UUID(int=7), "at": datetime(2026, 5, 4, tzinfo=UTC), "n": 2**70},
    {b"bytes": {"a"}}, [{"n": number} for number in range(20_000)], bytes(2**20 - 100),
]  # fmt: skip


class Cents(RootModel[Annotated[int, AfterValidator(lambda euros: 100 * euros)]]):
    pass


def service(name):
    app = Service(name)

    @app.on("echo")
    async def echo(request: Request, value: Any) -> Any:
        return value

    @app.on("talk")
    async def talk(channel: Channel[Any, Any]) -> None:
        async for item in channel:
            await channel.send(item)

    @app.on("pay")
    async def pay(request: Request, amount: Cents) -> int:
        return amount.root

    return app, echo, talk, pay


async def serve(name, seed):
    apps = [service(name)[0]] if name in OWNERS else []
    async with open_node(*apps, name=name, listen="127.0.0.1:0", join=[seed], cluster="echo", gradual=False) as node:
        if not apps:
            for owner in OWNERS:
                await node.wait_ring(owner, nodes=1)
        print(node.me.address, flush=True)  # noqa: T201 - the test reads it
        await trio.sleep_forever()


async def check(*gateways):
    async with connect(gateways[0]) as client:
        for app, *_, pay in map(service, OWNERS):
            await client.wait_ring(app, nodes=1)
            assert await client.call(pay, "k", Cents(2)) == 200
    for gateway in gateways:
        async with connect(gateway, forward=True) as client:
            for app, echo, talk, pay in map(service, OWNERS):
                await client.wait_ring(app, nodes=1)
                for value in VALUES:
                    assert await client.call(echo, "k", value) == value
                assert await client.call(pay, "k", Cents(2)) == 200
                async with client.open(talk, "k") as call:  # a stream is not forwarded
                    for value in VALUES:
                        await call.send(value)
                        assert await call.receive() == value


if __name__ == "__main__":
    trio.run({"serve": serve, "check": check}[sys.argv[1]], *sys.argv[2:])
