"""A program whose `down` returns maps with numbers as keys. As a script, it writes the sample of that with 0.16."""

import sys
from dataclasses import dataclass, field

import trio

from swimring import Request, Service, open_node, upgrade

SETTINGS = {"cluster": "events", "listen": "127.0.0.1:0", "join": ["127.0.0.1:1"]}


@dataclass
class Before:
    seats: dict[int, str] = field(default_factory=dict)


def upgraded(key_of):
    """Return the next version of the class. Its old form has the keys that ``key_of`` makes of the positions."""

    def up(fields):
        return {"chart": "".join(fields.pop("seats").values()), **fields}

    def down(fields):
        return {"seats": {key_of(number): seat for number, seat in enumerate(fields.pop("chart"), 1)}, **fields}

    @upgrade(2, up, down=down)
    @dataclass
    class Hall:
        chart: str = ""

    return Hall


def program(kind):
    app = Service("events")
    halls = app.own_keys(kind, durable=True)
    plans = halls.records("plans", kind)

    @app.on("sell", once=True)
    async def sell(request: Request, seat: str) -> None:
        hall = halls.of(request).state
        if kind is Before:
            hall.seats[len(hall.seats) + 1] = seat
        else:
            hall.chart += seat
        plans.of(request).put(1, hall)

    @app.on("show", idempotent=True)
    async def show(request: Request) -> list[str]:
        both = halls.of(request).state, await plans.of(request).get(1)
        return [str(hall.seats) if kind is Before else hall.chart for hall in both]

    return app, sell, show


before, _, _ = program(Before)
with_numbers, _, _ = program(upgraded(int))
with_texts, _, _ = program(upgraded(str))


async def write(storage):
    deploys = [
        (Before, "a", ["ball", "clash", "gig", "talk"]),
        (upgraded(int), "b", ["gig"]),
        (upgraded(lambda number: {1: 1, 2: "1"}[number]), "b", ["clash"]),
    ]
    for kind, seat, keys in deploys:
        app, sell, _ = program(kind)
        async with open_node(app, storage=storage, **SETTINGS) as node:
            for key in keys:
                await node.call(sell, key, seat)


if __name__ == "__main__":
    trio.run(write, sys.argv[1])
